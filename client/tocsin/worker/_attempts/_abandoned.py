"""Logs the handlers that a worker leaves running, and ends the subprocesses of interrupted ones.

The worker may share its process with an application. A subprocess therefore counts as an attempt's
only if that attempt created its `Popen`, as `subprocess.run` and asyncio do.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import subprocess
import weakref
from collections.abc import Collection, Mapping
from typing import Any

from tocsin._supervisor.pool import is_monitor
from tocsin._supervisor.tree import end_children
from tocsin.errors import Draining
from tocsin.worker._attempts._attempt import Attempt, WorkerServices
from tocsin.worker._attempts._reports import Ended
from tocsin.worker._capture._helper_threads import current_control
from tocsin.worker._capture._text import loggable

GRACE_S = 0.5  # from SIGTERM to SIGKILL; the drain has used nearly all of its time

log = logging.getLogger("tocsin.worker")
_owners: weakref.WeakKeyDictionary[subprocess.Popen[Any], Attempt] = weakref.WeakKeyDictionary()
_ended: weakref.WeakSet[Attempt] = weakref.WeakSet()


@functools.cache
def install() -> None:
    """Wraps the constructor of `Popen`, once per process."""
    create = subprocess.Popen.__init__

    @functools.wraps(create)
    def create_for_attempt(process: subprocess.Popen[Any], /, *args: Any, **kwargs: Any) -> None:
        if (attempt := current_control()) in _ended:
            raise Draining("the worker has stopped this attempt's subprocesses")
        create(process, *args, **kwargs)
        if isinstance(attempt, Attempt):
            _owners[process] = attempt
            if attempt in _ended:  # It ended while the process was starting.
                process.kill()

    subprocess.Popen.__init__ = create_for_attempt  # type: ignore[method-assign, assignment]


def hold_drained(reports: list[Ended], services: WorkerServices) -> list[Ended]:
    """Returns the reports that may be sent now. Runs on the sessions' event loop.

    A report lets the retry start, so that of a drained attempt is queued again once the attempt's
    subprocesses have ended. It is already a failure, so cut work cannot be reported as done.
    """
    drained = {
        services.drained.pop(lease): lease for lease, _ in reports if lease in services.drained
    }
    _ended.update(drained)
    children = {
        process.pid: attempt
        for process, attempt in _live_processes()
        # A monitor has stopped this attempt's command, and may now run that of another attempt.
        if attempt in drained and not is_monitor(process.args)
    }
    if not children:
        return reports
    leases = {drained[attempt] for attempt in children.values()}
    held = [(lease, report) for lease, report in reports if lease in leases]
    try:
        ending = asyncio.get_running_loop().run_in_executor(None, _end, children)
    except RuntimeError:  # no thread can be started
        _end(children)
        return reports
    ending.add_done_callback(lambda _: services.ends.put(held))
    return [(lease, report) for lease, report in reports if lease not in leases]


def abandon(running: Collection[object], services: WorkerServices) -> None:
    """Call it after the sessions have ended, so that no handler can report cut work as done."""
    advice = 'A handler with executor="process" can always be stopped'
    for each in running:
        assert isinstance(each, Attempt), "a worker's sessions run only its attempts"
        if each in _ended:  # Its handler has ended, but its report was still held.
            continue
        stack = loggable(f"{advice}.\n{each.stack()}")
        log.warning("%s: abandoning its handler, which has not stopped. %s", each.name, stack)
    children = {}
    for process, attempt in _live_processes():
        if attempt in running or attempt.was_drained(services):
            children[process.pid] = attempt
            if attempt not in _ended:
                _ended.add(attempt)
                attempt.interrupt()  # or it would continue as if the subprocess had finished
    _end(children)


def _live_processes() -> list[tuple[subprocess.Popen[Any], Attempt]]:
    processes = filter(None, [reference() for reference in _owners.keyrefs()])
    return [(each, _owners[each]) for each in processes if each.returncode is None]


def _end(children: Mapping[int, Attempt]) -> None:
    for pid, attempt in children.items():
        log.warning("%s: stopping its subprocess %d", attempt.name, pid)
    with contextlib.suppress(OSError, subprocess.SubprocessError):  # processes cannot be listed
        end_children(list(children), GRACE_S)
