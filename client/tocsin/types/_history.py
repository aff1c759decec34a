"""What the archive reports about itself, and about past definitions."""

from dataclasses import dataclass
from datetime import datetime

from tocsin.types._jobs import Job
from tocsin.types._public import publish


@dataclass(frozen=True, kw_only=True)
class ArchiveReach:
    """How much history an answer covers.

    Attributes:
        since_time: Anything that ended or was replaced before this time may be missing. None if
            history reaches back to the cluster's start, or `problem` prevents an answer.
        problem: Why later history may be missing too. Empty if none is.
    """

    since_time: datetime | None
    problem: str


@dataclass(frozen=True, kw_only=True)
class JobChange:
    """One change to a job's definition.

    Attributes:
        kind: `created`, `updated`, `paused`, `resumed`, `deleted`, or `restored` from a backup.
        time: When the change was made.
        principal: Who made it. Empty without access control, or if that is not known.
        before: The earlier definition. None for `created`, or if the archive lacks it.
        after: The new definition. None for `deleted`.
        before_restore: The change was made in the cluster whose backup was restored.
    """

    kind: str
    time: datetime
    principal: str
    before: Job | None
    after: Job | None
    before_restore: bool = False

    @property
    def job(self) -> str:
        """The job's full name."""
        return next((each.name for each in (self.after, self.before) if each), "")


publish(__name__)
