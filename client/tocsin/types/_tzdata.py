"""Changes of the time zone database release."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from tocsin.calendar import WideChangeProgress
from tocsin.types._public import publish


@dataclass(frozen=True, kw_only=True)
class TzdataMember:
    """The time zone database release of one member. `release` is empty if it is unknown."""

    id: str
    release: str
    reachable: bool


@dataclass(frozen=True, kw_only=True)
class TzdataStatus:
    """The result of `Client.tzdata_status`.

    Attributes:
        release: The time zone database release that the cluster uses.
        leader_release: The release on the leader, which `apply_tzdata` would switch to.
        members: The release on each member.
        zoned_job_count: The number of jobs that are planned in a time zone.
        zone_count: The number of time zones that are or were in use.
        change: The progress of the last release change, if it was recent.
    """

    release: str
    leader_release: str
    members: Sequence[TzdataMember]
    zoned_job_count: int
    zone_count: int
    change: WideChangeProgress | None


@dataclass(frozen=True, kw_only=True)
class TzdataMove:
    """A fire time that a new time zone database release moves.

    Attributes:
        job: The job's name.
        time_zone: The time zone whose rules change.
        local_time: The local time under the current rules. Empty without `old_time`.
        old_time: The instant under the current rules. None if the job does not fire under them.
        new_time: The instant under the new rules. None if the job will not fire under them.
        local_new_time: The local time under the new rules.
        late: `new_time` has passed, so the job will fire immediately.
        decided_time: Instants under the new rules that will not fire, because their local times
            were already decided.
    """

    job: str
    time_zone: str
    local_time: str
    old_time: datetime | None
    new_time: datetime | None
    local_new_time: str
    late: bool
    decided_time: Sequence[datetime]


@dataclass(frozen=True, kw_only=True)
class TzdataPlan:
    """One page from `Client.plan_tzdata`: what moves if `new_release` replaces `release`."""

    release: str
    new_release: str
    changed_zones: Sequence[str]
    moves: Sequence[TzdataMove]
    next_page_token: str = ""


@dataclass(frozen=True, kw_only=True)
class TzdataApplied:
    """The result of `Client.apply_tzdata`. `repeated` is true if it had already been applied."""

    release: str
    change: WideChangeProgress | None
    repeated: bool


publish(__name__)
