"""The leader loop that deletes each retired job once it owes no more work.

A deploy stores the jobs before it has replaced every process, and the old ones still trigger the
tasks that it removed. A deleted task would refuse those triggers, and nothing would list them. So
a task is retired even if it is idle, and stays for a day.
"""

import logging

from tocsin_node.core.command import DeleteJob, RequestKey
from tocsin_node.core.model import DAY_MS, Job
from tocsin_node.core.result import HALTED, Reason, Rejected
from tocsin_node.core.rules.definitions import retiring
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.state import State
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.planning import awaited, missed_followers
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

CHECK_MS = 5 * 60_000
# A job stays for this long without work, so that a caller who waits for its last run can read it.
GRACE_MS = 4 * 60_000
TASK_KEPT_MS = DAY_MS

_EXPECTED = HALTED | {Reason.JOB_NOT_FOUND, Reason.ETAG_MISMATCH, Reason.STALE_PLAN}

log = logging.getLogger(__name__)


def is_task(job: Job) -> bool:
    """Whether only a trigger starts a job."""
    spec = job.template
    return not (spec.written_schedules or spec.fixed_delay_ms or spec.after or spec.notify)


def deletion(state: State, key: RequestKey, job: Job, version: int, now_ms: int) -> DeleteJob:
    """The command that completes a job's removal by a deploy."""
    return DeleteJob(
        key,
        job.name,
        version,
        cancel_active=False,
        keep_archived_runs=True,
        is_removal=True,
        late_successes=missed_followers.late_successes(state, job),
        awaited=awaited.at_removal(state, job, now_ms),
    )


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
            is_kept = is_task(job) and now_ms < state.pauses[name].retired_ms + TASK_KEPT_MS
            if now_ms - since_ms >= GRACE_MS and not is_kept:
                await self._delete(job)
        self._idle_since_ms = idle_since_ms
        await self._wake.wait(CHECK_MS if self._has_retired else None)

    async def _delete(self, job: Job) -> None:
        now_ms = self._replica.clock.now_ms()
        command = deletion(self._replica.state, RequestKey("", b""), job, job.version, now_ms)
        (result,) = await self._replica.execute_many([command], reserved=True)
        if isinstance(result, Rejected) and result.reason not in _EXPECTED:
            log.error("cannot delete retired job %s: %s", job.name, result.message)
