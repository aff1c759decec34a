"""The record of a period whose times the leader has yet to name."""

from tocsin_node.core.model.base import Record
from tocsin_node.core.model.features import DayRule
from tocsin_node.core.model.runs import Origin


class MergedPeriod(Record, frozen=True):
    """Several times that one run cannot do together; see rules/pipelines/merged_periods.py."""

    run: str
    uid: int  # the job's uid in the run's idempotency key
    origin: Origin  # the run's, which has the period
    day_rule: DayRule | None = None  # the run's, if it has run
    after_ms: int = 0  # the times up to here already have their runs or rows

    @property
    def has_run(self) -> bool:
        """Whether the run has done its own time. Otherwise it is a follower's, and not stored."""
        return self.day_rule is not None
