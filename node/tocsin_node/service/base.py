"""How a service carries out a change: decide on the present state, propose, and again if it moved.

Owns the order of that, what a repeated request means, and when an answer may be given without
writing anything: only after a read barrier, so it is never that of a node which has lost its office
without having noticed. Refuses to know what is decided.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from tocsin_node import admission
from tocsin_node.admission import RequestError, Violations
from tocsin_node.core import machine
from tocsin_node.core.command import Command, RequestKey, digest
from tocsin_node.core.result import Reason
from tocsin_node.planning import planner
from tocsin_node.raft.errors import OutcomeUnknown, RaftError
from tocsin_node.replica import Refused, Replica
from tocsin_node.schedule import parse_cron
from tocsin_node.service import status
from tocsin_node.service.context import CallContext

REPLANS_MAX = 8  # of one change, while others change the same thing

SETTLE_STEPS_MAX = 1_000  # of one change; 87 settle a day of seconds

_T = TypeVar("_T")

# Where another change of the same thing came first; it is decided again on what that left.
_MOVED = frozenset({Reason.STALE_PLAN, Reason.JOB_EXISTS})


@dataclass(frozen=True)
class Known:
    """An answer for which nothing has to be written, if the state it came from is current."""

    answer: Any


Decide = Callable[[], Command | Known]


async def settled(decide: Callable[[], _T], replica: Replica, *, timeout: float) -> _T:
    """Decides, after having taken the steps that are too much for the entry of the change itself.

    What a step has decided stays so: a caller whose time is up goes on from there next time.
    """
    for _ in range(SETTLE_STEPS_MAX):
        try:
            return decide()
        except planner.Backlog as behind:
            with contextlib.suppress(Refused):  # somebody else came first: look again
                await replica.execute(behind.step, timeout=timeout)
    raise RequestError("OVERLOADED", "too many overdue occurrences must be processed first; retry")


def all_answers(parts: Sequence[_T | BaseException], *, begun: bool = False) -> list[_T]:
    """The answers to a call that was carried out in parts.

    Args:
        begun: some of it was done before these parts.

    Raises:
        OutcomeUnknown: a part was refused, and others may have been done; its refusal would say
            that nothing was.
    """
    answers: list[_T] = []
    failed: list[BaseException] = []
    for part in parts:
        if isinstance(part, BaseException):
            failed.append(part)
        else:
            answers.append(part)
    if not failed:
        return answers
    begun = begun or bool(answers) or any(isinstance(each, OutcomeUnknown) for each in failed)
    if begun and isinstance(failed[0], RaftError):
        raise OutcomeUnknown(f"the request may have been partly applied: {failed[0]}")
    raise failed[0]


class ServiceBase:
    """What services that change the state have in common."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    async def _change(self, decide: Decide, context: CallContext, *, name: str = "") -> Any:
        """Decides and proposes, again while others change the same thing; then what it yielded.

        A job that is given by its name and waits for a wide change is reached by that one first.

        A refusal, and an answer without a command, count only if the state is known to be current.
        """
        is_current = False
        for attempt in range(REPLANS_MAX):
            if name:
                await self._reach(name, context)
            try:
                decided = await settled(decide, self._replica, timeout=context.timeout_s())
            except RequestError:
                if is_current:
                    raise
                decided = None
            if isinstance(decided, Command):
                refused_now = machine.refusal(self._replica.state, decided)
                if refused_now is not None and not is_current:
                    decided = None  # asked again when the state is known to be current
                elif refused_now is not None and refused_now.reason not in _MOVED:
                    raise status.of_rejected(refused_now)
            if isinstance(decided, Command):
                try:
                    applied = await self._replica.execute(decided, timeout=context.timeout_s())
                except Refused as refused:
                    if refused.rejected.reason not in _MOVED or attempt + 1 == REPLANS_MAX:
                        raise
                    continue
                return applied.value
            if decided is not None and is_current:
                return decided.answer
            await self._replica.engine.read_barrier(timeout=context.timeout_s())
            is_current = True
        raise RequestError("STALE_PLAN", "update conflicted with concurrent changes; retry")

    async def _reach(self, name: str, context: CallContext) -> None:
        """Takes the steps of wide changes that the job still waits for."""
        state = self._replica.state
        for _ in range(REPLANS_MAX):
            job = state.job(name) if state.wide_active else None
            step = planner.replan(state, job, self._replica.clock.now_ms()) if job else None
            if step is None:
                return
            with contextlib.suppress(Refused):  # somebody else came first: look again
                await self._replica.execute(step, timeout=context.timeout_s())

    async def _execute(self, command: Command, context: CallContext) -> Any:
        """Proposes what is not refused as the state is now; what it yielded.

        Raises:
            RequestError, Refused: as it would be, or was, refused by the state machine.
        """
        if machine.refusal(self._replica.state, command) is not None:
            await self._fresh(False, context)
            if (refused := machine.refusal(self._replica.state, command)) is not None:
                raise status.of_rejected(refused)
        applied = await self._replica.execute(command, timeout=context.timeout_s())
        return applied.value

    def _key(
        self,
        context: CallContext,
        method: str,
        request_id: str,
        faults: Violations,
        *body: object,
        namespace: str = "",
    ) -> RequestKey:
        admission.request_id(request_id, faults)
        now_ms = self._replica.clock.now_ms()
        return context.request_key(request_id, digest(method, *body), now_ms, namespace)

    def _require_syntax(self, crons: Iterable[str]) -> None:
        """Rejects expressions that an older member could not evaluate if it became the leader."""
        if self._replica.state.schema < 5 and any(parse_cron(each).extended for each in crons):
            self._require_schema(5)

    def _require_schema(self, schema: int) -> None:
        try:
            self._replica.require_schema(schema)
        except Refused as refused:
            raise status.of_rejected(refused.rejected) from None

    def _repeated(self, key: RequestKey) -> int | None:
        """Log index of this very request, if it was accepted before.

        Raises:
            RequestError: REQUEST_ID_REUSED, another request had its id.
        """
        known = self._replica.state.requests.find(key)
        if known is None:
            return None
        if known.digest != key.digest:
            message = f"request id {key.id} was used for another request; use a new id"
            raise RequestError("REQUEST_ID_REUSED", message, detail={"subject": known.subject})
        return known.index

    async def _fresh(self, stale_ok: bool, context: CallContext) -> None:
        """Waits until the local state holds every write acknowledged before the call."""
        if not stale_ok:
            await self._replica.engine.read_barrier(timeout=context.timeout_s())
