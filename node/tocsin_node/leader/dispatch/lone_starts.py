"""Keeps other starts away from a run that has lost two leases in a row.

A task that crashes its worker is retried together with the runs that it took with it. If they
started together again, it would use up their attempts, perhaps before their handlers were ever
called. The leader cannot know which of these runs is the cause, so each starts alone: its worker
is assigned nothing else for `CALM_MS` before and after it, unless the worker holds no lease.

The run stays first in the ready order while its worker waits, so other runs cannot starve it.
"""

from tocsin_node.core.model import AttemptOutcome, Run
from tocsin_node.leader.dispatch.sessions import Session, Sessions
from tocsin_node.runtime.slicing import ElapsedClock

LOST_LEASES_MIN = 2
# A task that takes longer than this to crash its worker has left the worker time to return its
# prefetched runs.
CALM_MS = 100
CALM_RECHECK_MS = 10  # nothing reports that a worker has become calm
# Further runs start together, so that a worker with thousands of slots is refilled in seconds.
PER_MINUTE_MAX = 100
MINUTE_MS = 60_000


def starts_alone(run: Run) -> bool:
    """Whether a waiting run's latest attempts have all ended with an expired lease."""
    used = [each for each in run.attempts if each.outcome is not AttemptOutcome.RELEASED]
    latest = [each.outcome for each in used[-LOST_LEASES_MIN:]]
    return latest.count(AttemptOutcome.LEASE_EXPIRED) == LOST_LEASES_MIN


class LoneStarts:
    """Decides when a worker must wait before or after a run that starts alone.

    Attributes:
        is_waiting: whether a worker has had to wait since the caller last reset this.
    """

    def __init__(self, clock: ElapsedClock) -> None:
        self.is_waiting = False
        self._clock = clock

    def has_allowance(self, session: Session) -> bool:
        """Whether a worker is within `PER_MINUTE_MAX`."""
        return session.lone_allowance_ms + _cost_ms() <= self._clock.elapsed_ms() + MINUTE_MS

    def must_wait(self, sessions: Sessions, session: Session) -> bool:
        """Whether a run that the worker was granted may be starting, or has only just started."""
        _, assigned_ms = session.assigned_ms
        is_recent = self._clock.elapsed_ms() < assigned_ms + CALM_MS
        if session.granting or (is_recent and sessions.busy(session)):
            self.is_waiting = True
            return True
        session.has_lone_start = False
        return False

    def begin(self, session: Session) -> None:
        """Records that a run which starts alone was picked for a worker."""
        session.has_lone_start = True
        used_until_ms = max(session.lone_allowance_ms, self._clock.elapsed_ms())
        session.lone_allowance_ms = used_until_ms + _cost_ms()


def _cost_ms() -> int:
    return MINUTE_MS // PER_MINUTE_MAX
