"""The leader loop that deletes each retired job once it owes no more work."""

import logging

from tocsin_node.core.command import DeleteJob, RequestKey
from tocsin_node.core.model import Job
from tocsin_node.core.result import HALTED, Reason, Rejected
from tocsin_node.core.rules.definitions import retiring
from tocsin_node.core.rules.pauses import holds
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

CHECK_MS = 5 * 60_000
# A job stays for this long without work. Until then, a caller that waits for its last run can read
# the result, and old code in a rolling deploy can still trigger it.
GRACE_MS = 4 * 60_000

_EXPECTED = HALTED | {Reason.JOB_NOT_FOUND, Reason.ETAG_MISMATCH, Reason.STALE_PLAN}

log = logging.getLogger(__name__)


class Retirements(LeaderLoop):
    """Completes the deletion of retired jobs while this node leads."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("retirements")
        self._replica = replica
        self._has_retired = False
        self._idle_since_ms: dict[tuple[str, int], int] = {}  # by the job's name and version
        replica.subscribe(self._on_changes)

    def _on_start(self) -> None:
        self._has_retired = False
        self._idle_since_ms = {}

    def _on_changes(self, changes: Changes) -> None:
        state = changes.state
        if self._loop is None or self._has_retired or not state.pauses:
            return
        if any(holds.is_retired(state, name) for name in changes.edited):
            self._wake.set()

    async def _pass(self) -> None:
        state, time_slice = self._replica.state, TimeSlice(self._replica.clock)
        self._has_retired = False  # so that a job which is retired during the scan wakes the loop
        now_ms = self._replica.clock.now_ms()
        idle_since_ms = {}
        for name in list(state.pauses):
            await time_slice.pause_if_expired()
            job = state.job(name)
            if job is None or not holds.is_retired(state, name):
                continue
            self._has_retired = True
            if state.moves.halts(name) or retiring.owed_count(state, job, state.time_ms):
                continue
            since_ms = self._idle_since_ms.get((name, job.version), now_ms)
            idle_since_ms[name, job.version] = since_ms
            if now_ms - since_ms >= GRACE_MS:
                await self._delete(job)
        self._idle_since_ms = idle_since_ms
        await self._wake.wait(CHECK_MS if self._has_retired else None)

    async def _delete(self, job: Job) -> None:
        command = DeleteJob(
            RequestKey("", b""),
            job.name,
            job.version,
            cancel_active=False,
            keep_archived_runs=True,
            is_removal=True,
        )
        (result,) = await self._replica.execute_many([command], reserved=True)
        if isinstance(result, Rejected) and result.reason not in _EXPECTED:
            log.error("cannot delete retired job %s: %s", job.name, result.message)
