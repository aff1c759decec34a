"""Removes from responses every mention of a run from before its namespace's offboarding.

Handlers leave out such runs themselves. Their names also appear in summaries and explanations of
jobs that were kept. Those are found here by field name, so a new RPC needs no code of its own.
"""

import re
from collections.abc import Iterator, MutableSequence
from typing import Any

from google.protobuf.message import Message

from tocsin.v1 import job_pb2, log_pb2, overview_pb2, run_pb2
from tocsin_node.core.model import Run, namespace_of
from tocsin_node.core.store.last_runs import EvictedRun
from tocsin_node.core.store.state import State
from tocsin_node.planning.undone import newest_result
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.access import hidden_work
from tocsin_node.service.access.caller import ALL, Caller, Role
from tocsin_node.service.context import CallContext

_NAMES = frozenset({"run", "runs", "blocked_by", "upstream", "shortened_run", "late_error_run"})
_TEXTS = frozenset({"reason", "state_reason", "message", "text", "fix", "waits_for"})
_ADVICE = frozenset({"check", "command"})
_RUN_NAME = re.compile(r"[\w.-]+/[\w.-]+/[\w.~@-]*[\w-]")
# These repeat a name that the caller sent, or hold what a handler wrote.
_UNCHANGED = run_pb2.ItemResult, run_pb2.Attempt, log_pb2.LocateLogResponse


async def hide_earlier(response: Message, replica: Replica, context: CallContext) -> None:
    state, caller = replica.state, context.caller
    if not state.access.offboarded or caller.has(Role.ADMIN):
        return
    scopes = caller.scopes[Role.VIEWER]
    if ALL in scopes or any(map(state.access.offboarded_ms, scopes)):
        time_slice = TimeSlice(replica.clock)
        for _ in _Hider(state, caller).walk(response):
            await time_slice.pause_if_expired()


def hides_last(state: State, run: Run | EvictedRun, caller: Caller) -> bool:
    """Whether a job's last run is hidden. Of an evicted one, only the end is known."""
    if isinstance(run, Run):
        return caller.is_hidden(state, run)
    return state.access.is_earlier(run.job, run.end_time_ms) and not caller.has(Role.ADMIN)


class _Hider:
    def __init__(self, state: State, caller: Caller) -> None:
        self._state, self._caller = state, caller

    def walk(self, message: object) -> Iterator[None]:
        """Edits a message in place, and yields so that the caller can pause."""
        if not isinstance(message, Message) or isinstance(message, _UNCHANGED):
            return
        if isinstance(message, job_pb2.Job):
            yield from self._hide_results(message)
        texts = _ADVICE if isinstance(message, job_pb2.Advice) else _TEXTS
        for field, value in message.ListFields():
            name = field.name
            if isinstance(value, str) and name in texts:
                setattr(message, name, _RUN_NAME.sub(self._reworded, value))
            elif isinstance(value, str | Message):
                if self._names_hidden(name, value):
                    message.ClearField(name)
                else:
                    yield from self.walk(value)
            elif isinstance(value, MutableSequence):
                for at in reversed(range(len(value))):
                    if self._names_hidden(name, value[at]):
                        del value[at]
                    else:
                        yield from self.walk(value[at])
        yield

    def _hide_results(self, job: job_pb2.Job) -> Iterator[None]:
        state = self._state
        if not state.access.offboarded_ms(namespace_of(job.name)):
            return
        if (last := newest_result(state, job.name)) and hides_last(state, last, self._caller):
            for name in ("last_run", "last_run_state", "last_run_time"):
                job.ClearField(name)
        if state.access.is_earlier(job.name, job.last_success_time.ToMilliseconds()):
            job.ClearField("last_success_time")
        if (stored := state.job(job.name)) and (job.undone_count or job.quiet_undone_count):
            hidden = hidden_work.Hidden()
            yield from hidden.count(state, stored, self._caller)
            job.hidden_undone_count = hidden.loud
            job.undone_count = max(0, job.undone_count - hidden.loud)
            job.quiet_undone_count = max(0, job.quiet_undone_count - hidden.quiet)
        if job.dead_letter_count:
            for name in [*state.failed.get(job.name, ()), *state.extras.undone_of(job.name)]:
                job.dead_letter_count = max(0, job.dead_letter_count - self._is_hidden(name))
                yield

    def _names_hidden(self, field: str, value: Any) -> bool:
        if isinstance(value, overview_pb2.RunSummary):
            return self._is_hidden(value.name)
        return field in _NAMES and isinstance(value, str) and self._is_hidden(value)

    def _reworded(self, found: re.Match[str]) -> str:
        return "(an earlier team's run)" if self._is_hidden(found[0]) else found[0]

    def _is_hidden(self, name: str) -> bool:
        run = self._state.runs.get(name)
        return run is not None and self._caller.is_hidden(self._state, run)
