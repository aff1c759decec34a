"""The leader loop that raises `must_succeed_within` alerts.

It also writes a log message when an alert starts or ends, when a run fails permanently, and when a
full subscription drops events. core/rules/events/alerts.py decides from the replicated state
whether a job is late. Raising an alert twice has no effect.
"""

import asyncio
import logging

from tocsin_node.core.command import RaiseAlert
from tocsin_node.core.model import RunState
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.leader.loop import SLEEP_MS_MAX, LeaderLoop
from tocsin_node.replica import Changes, Replica

BATCH_MAX = 1_000
HALTED_LOOK_MS = 200
LOGGED_MAX = 10  # most failed runs that are logged by name for one Raft log entry
# Retry delay for an alert that was rejected because the log entry's timestamp was still before the
# job's deadline, which is rare.
NOT_DUE_MS = 50

log = logging.getLogger(__name__)


class Watchdog(LeaderLoop):
    """Alerts on jobs that have not succeeded in time, while this node leads."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("watchdog")
        self._replica = replica
        self._alerted: dict[str, None] = {}  # alerted jobs whose recovery is not logged yet
        # each subscription's dropped event count, as last logged
        self._dropped: dict[str, int] = {}
        self._halted_count = 0
        replica.subscribe(self._on_changes)

    def _on_start(self) -> None:
        self._alerted = dict.fromkeys(self._replica.state.alerts.raised)
        self._dropped.clear()

    def _on_changes(self, changes: Changes) -> None:
        if self._loop is None:
            return
        if changes.jobs:
            self._wake.set()
            state = self._replica.state
            if state.alerts.raised or self._alerted:
                self._log_ended_alerts(changes)
            if state.dropped_events:
                self._log_dropped_events(changes)
        if not (self._replica.state.failed_count and changes.over):
            return
        dead = [
            run
            for run in changes.latest_runs
            if run.state is RunState.FAILED
            and run.end_index == changes.index
            and run.origin.child is None
        ]
        for run in dead[:LOGGED_MAX]:
            log.warning("dead letter: run %s failed permanently: %s", run.name, run.reason)
        if len(dead) > LOGGED_MAX:
            log.warning("dead letters: %d more runs failed permanently", len(dead) - LOGGED_MAX)

    def _log_ended_alerts(self, changes: Changes) -> None:
        """Logs the alerts that have ended."""
        jobs, alerted = self._replica.state.jobs, self._replica.state.alerts.raised
        for name in changes.jobs:
            if name in alerted:
                self._alerted[name] = None
            elif name in self._alerted:
                del self._alerted[name]
                if changes.state.moves.halts(name):
                    continue  # the alert has not ended, but moves with its job to another shard
                why = (
                    "a run succeeded or the job was edited"
                    if name in jobs
                    else "the job was deleted"
                )
                log.warning("alert over: job %s: %s", name, why)

    def _log_dropped_events(self, changes: Changes) -> None:
        """Logs a subscription's first dropped event, and again whenever the count has doubled."""
        for name in changes.jobs:
            dropped = self._replica.state.dropped_events.get(name)
            if dropped is None or dropped.index != changes.index:
                continue
            if dropped.count >= 2 * self._dropped.get(name, 0):
                self._dropped[name] = dropped.count
                log.warning(
                    "events dropped: subscription %s is full, %d so far", name, dropped.count
                )

    async def _pass(self) -> None:
        """Raises the alerts that are due, or sleeps until the next one."""
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        # A late job cannot get an alert while its namespace is moving to another shard, so it stays
        # at the front of `late_jobs`. Fetch one extra job for each such job, so that they do not
        # crowd out the late jobs that can get an alert.
        found = state.alerts.late_jobs(now_ms, BATCH_MAX + self._halted_count)
        late = [job for job in found if not state.moves.halts(job.name)]
        self._halted_count = len(found) - len(late)
        if found and not late:
            await asyncio.sleep(HALTED_LOOK_MS / 1_000)
            return
        if not late:
            next_ms = state.alerts.next_ms()
            # Limit the sleep, because the timer would not notice if cluster time is set forward.
            await self._wake.wait(None if next_ms is None else min(next_ms - now_ms, SLEEP_MS_MAX))
            return
        results = await self._replica.execute_many(
            [RaiseAlert(job.name, job.uid) for job in late], reserved=True
        )
        for job, result in zip(late, results, strict=True):
            if isinstance(result, Rejected):
                if result.reason is Reason.NOT_DUE:
                    await asyncio.sleep(NOT_DUE_MS / 1_000)
            elif job.name in state.alerts.raised:
                within_s = job.template.must_succeed_within_ms / 1_000
                log.warning("alert: job %s has not succeeded within %g s", job.name, within_s)
