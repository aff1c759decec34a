"""The leader loop that sends subscriptions the events that were held back.

core/rules/events/late_events.py decides which of those events can be sent.
"""

from tocsin_node.core.command import SendWithheld
from tocsin_node.core.rules.events import late_events
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

LOOK_MS = 500
JOBS_PER_MS = 5  # the sleep between scans grows by 1 ms per this many jobs with held-back events
EVENTS_MAX = 200  # a proposal is sent as soon as it covers this many events


class LateEvents(LeaderLoop):
    """Regularly sends the held-back events that may now be sent. It is idle if there are none."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("late events")
        self._replica = replica
        self._idle = False
        replica.subscribe(self._on_changes)

    def _on_changes(self, changes: Changes) -> None:
        if self._idle and changes.state.withheld:
            self._wake.set()

    async def _pass(self) -> None:
        replica, time_slice = self._replica, TimeSlice(self._replica.clock)
        batch: list[SendWithheld] = []
        count = 0
        for job in list(replica.state.withheld) if replica.clock.is_known else ():
            if not replica.state.moves.halts(job):
                ready = late_events.ready_count(replica.state, job, replica.clock.now_ms())
                batch += [SendWithheld(job)] if ready else []
                count += ready
            if count >= EVENTS_MAX:
                await replica.execute_many(batch, reserved=True)
                batch, count = [], 0
            await time_slice.pause_if_expired()
        if batch:
            await replica.execute_many(batch, reserved=True)
        jobs = len(replica.state.withheld)
        self._idle = not jobs
        await self._wake.wait(LOOK_MS + jobs / JOBS_PER_MS if jobs else None)
