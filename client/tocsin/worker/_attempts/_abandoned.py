"""Logs the handlers that a worker leaves running, and ends the subprocesses of stopped attempts.

The subprocesses end before the attempt's retry can start: before its failure is reported, when its
lease is lost, or when the worker exits.

The worker may share its process with an application. A subprocess therefore counts as an attempt's
only if that attempt created its `Popen`, as `subprocess.run` and asyncio do.
"""

import contextlib
import functools
import logging
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Collection
from concurrent.futures import Future
from typing import Any

from tocsin._supervisor.pool import is_monitor
from tocsin._supervisor.tree import end_children
from tocsin.errors import ControlFlow, LeaseLost
from tocsin.worker._attempts._attempt import Attempt, WorkerServices
from tocsin.worker._attempts._reports import Ended
from tocsin.worker._capture import _helper_threads
from tocsin.worker._capture._helper_threads import current_control, unfinished_call
from tocsin.worker._capture._text import loggable

GRACE_S = 0.5  # from SIGTERM to SIGKILL; the retry, or the worker's exit, is waiting

log = logging.getLogger("tocsin.worker")
_owners: weakref.WeakKeyDictionary[subprocess.Popen[Any], Attempt] = weakref.WeakKeyDictionary()
_watched: weakref.WeakSet[Attempt] = weakref.WeakSet()  # for a lost lease
_ended: weakref.WeakSet[Attempt] = weakref.WeakSet()  # They may start no more subprocesses.
_held: weakref.WeakSet[Attempt] = weakref.WeakSet()  # Their handlers have ended.
_endings: weakref.WeakKeyDictionary[Attempt, Future[None]] = weakref.WeakKeyDictionary()


@functools.cache
def install() -> None:
    """Wraps the constructor, `wait` and `poll` of `Popen`, once per process."""
    if sys.flags.thread_inherit_context:
        _helper_threads.install()  # Otherwise a pool's subprocesses would have the wrong owner.
    create = subprocess.Popen.__init__

    @functools.wraps(create)
    def create_for_attempt(process: subprocess.Popen[Any], /, *args: Any, **kwargs: Any) -> None:
        attempt = current_control()
        if not isinstance(attempt, Attempt):
            create(process, *args, **kwargs)
            return
        if attempt not in _watched and not attempt.has_ended:
            _watched.add(attempt)
            attempt.on_stop(functools.partial(_end_if_lost, attempt))
        if attempt in _ended:
            raise _refusal(attempt)
        create(process, *args, **kwargs)
        _owners[process] = attempt
        if attempt in _ended:  # It ended while the process was starting.
            attempt.notice()
            process.kill()

    subprocess.Popen.__init__ = create_for_attempt  # type: ignore[method-assign, assignment]
    for name in "wait", "poll":
        setattr(subprocess.Popen, name, _raising_if_ended(getattr(subprocess.Popen, name)))


def _raising_if_ended(wait: Callable[..., int | None]) -> Callable[..., int | None]:
    """Keeps a running handler from continuing as if the subprocess had finished its work."""

    @functools.wraps(wait)
    def wait_for_attempt(process: subprocess.Popen[Any], /, *args: Any, **kwargs: Any) -> Any:
        code = wait(process, *args, **kwargs)
        if code is None or not _ended:
            return code
        owner = _owners.get(process)
        if owner is None or owner is not current_control():
            return code
        if owner in _ended and owner not in _held:
            raise _refusal(owner)
        return code

    return wait_for_attempt


def _refusal(attempt: Attempt) -> ControlFlow:
    cause = attempt.notice()
    assert cause is not None, "only a stopped attempt's subprocesses are ended"
    return type(cause)("the worker has stopped this attempt's subprocesses")


def _end_if_lost(attempt: Attempt, cause: ControlFlow) -> None:
    """Without a lease, the retry no longer waits for the handler to end."""
    if isinstance(cause, LeaseLost):
        _begin_ending([attempt])


def hold_stopped(reports: list[Ended], services: WorkerServices) -> list[Ended]:
    """Returns the reports that may be sent now.

    A report lets the retry start, so that of a stopped attempt is queued again once the attempt's
    subprocesses, and its calls in thread pools, have ended. It is already a failure, so cut work
    cannot be reported as done. Until then the attempt counts as running, and can become stuck.
    """
    stopped = {
        lease: services.stopped.pop(lease) for lease, _ in reports if lease in services.stopped
    }
    _held.update(stopped.values())
    _begin_ending(stopped.values())
    ready = []
    for lease, report in reports:
        work = _remaining_work(stopped[lease]) if lease in stopped else None
        if work is None:
            ready.append((lease, report))
        else:
            services.stopped[lease] = stopped[lease]  # so that the queued report is checked again
            work.add_done_callback(functools.partial(_release, services, (lease, report)))
    return ready


def _remaining_work(attempt: Attempt) -> Future[Any] | None:
    ending = _endings.get(attempt)
    if ending is not None and not ending.done():
        return ending
    if (call := unfinished_call(attempt)) is None:
        return None
    future, thread_id = call
    attempt.continues_on(thread_id)
    return future


def _release(services: WorkerServices, report: Ended, work: Future[Any]) -> None:
    services.ends.put([report])


def abandon(running: Collection[object], services: WorkerServices) -> None:
    """Call it after the sessions have ended, so that no handler can report cut work as done."""
    advice = 'A handler with executor="process" can always be stopped'
    for each in running:
        assert isinstance(each, Attempt), "a worker's sessions run only its attempts"
        if each in _held and unfinished_call(each) is None:
            continue  # Its work has ended, but its report was still held.
        stack = loggable(f"{advice}.\n{each.stack()}")
        log.warning("%s: abandoning its handler, which has not stopped. %s", each.name, stack)
    owners = {attempt for _, attempt in _live_processes()}
    _begin_ending([each for each in owners if each in running or each.was_stopped(services)])
    for attempt in filter(None, [reference() for reference in _endings.keyrefs()]):
        _endings[attempt].result()


def _begin_ending(attempts: Collection[Attempt]) -> None:
    """Ends the attempts' subprocesses on another thread, and refuses them new ones."""
    new = {each for each in attempts if each not in _ended}
    _ended.update(new)
    children = {
        process.pid: attempt
        for process, attempt in _live_processes()
        # A monitor stops this attempt's command itself, and may then run that of another attempt.
        if attempt in new and not is_monitor(process.args)
    }
    if not children:
        return
    ending: Future[None] = Future()
    for pid, attempt in children.items():
        log.warning("%s: stopping its subprocess %d", attempt.name, pid)
        attempt.notice()
        _endings[attempt] = ending
    end = functools.partial(_end, list(children), ending)
    try:
        threading.Thread(target=end, name="tocsin-subprocesses").start()
    except RuntimeError:  # no thread can be started
        end()


def _live_processes() -> list[tuple[subprocess.Popen[Any], Attempt]]:
    processes = filter(None, [reference() for reference in _owners.keyrefs()])
    return [(each, _owners[each]) for each in processes if each.returncode is None]


def _end(pids: list[int], ending: Future[None]) -> None:
    try:
        with contextlib.suppress(OSError, subprocess.SubprocessError):  # They cannot be listed.
            end_children(pids, GRACE_S)
    finally:
        ending.set_result(None)
