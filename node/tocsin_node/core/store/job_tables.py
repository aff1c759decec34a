"""The dicts of `State` that hold at most one value for each job, by the job's name.

A row here gives such a table its snapshot section, moves it with its namespace to another shard,
and deletes a job's value with the job.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, get_origin

from tocsin_node.core.allowances import Baseline, Owed
from tocsin_node.core.model import (
    Chain,
    Dropped,
    EventKind,
    LastRun,
    MergedPeriod,
    ReminderDay,
    Update,
    UsedKeys,
)
from tocsin_node.core.silence import PauseTimes, Withheld
from tocsin_node.core.store.last_runs import put_last_runs
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import WriteOff


class JobTable(NamedTuple):
    name: str  # of the attribute of `State`, and of the section
    row_type: Any  # a record with the field `job`, or a pair of the job's name and its value
    size: Callable[[Any], int] | None = None  # roughly a row's bytes, if a row can be large
    load: Callable[[State, Any], None] | None = None  # stores a row, if an index depends on it
    needs_subscription: bool = False  # the state keeps the table only while it has a subscription

    @property
    def has_pairs(self) -> bool:
        return get_origin(self.row_type) is tuple


# The order is part of the format of a snapshot and of a move. Add new tables at the end.
JOB_TABLES = (
    JobTable("failing", tuple[str, int], needs_subscription=True),
    JobTable("reported", tuple[str, tuple[str, ...]], needs_subscription=True),
    JobTable("pause_times", PauseTimes),
    JobTable("withheld", tuple[str, tuple[Withheld, ...]]),
    JobTable("streaks", tuple[str, int]),
    JobTable("dropped_events", Dropped),
    JobTable("dropped_runs", Dropped),
    JobTable("last_runs", tuple[str, tuple[LastRun, ...]], load=put_last_runs),
    JobTable("dismissed", tuple[str, tuple[int, ...]], size=lambda row: 9 * len(row[1])),
    JobTable("used_keys", UsedKeys, size=lambda used: len(used.digests)),
    JobTable("chains", Chain),
    JobTable("baselines", tuple[str, Baseline]),
    JobTable("owed", tuple[str, Owed]),
    JobTable(
        "witnesses",
        tuple[str, tuple[tuple[EventKind, str], ...]],
        size=lambda row: 160 * len(row[1]),
        needs_subscription=True,
    ),
    JobTable("last_edits", tuple[str, tuple[int, int]]),
    JobTable("unlisted_until", tuple[str, int]),
    JobTable("runs_dismissed_until", tuple[str, int]),
    JobTable("updates", Update),
    JobTable("reminder_days", ReminderDay),
    JobTable(
        "write_offs",
        tuple[str, tuple[WriteOff, ...]],
        size=lambda row: sum(len(each.note) + 100 * (1 + len(each.runs)) for each in row[1]),
    ),
    JobTable("last_input_edits", tuple[str, int]),
    JobTable(
        "merged_periods", tuple[str, tuple[MergedPeriod, ...]], size=lambda row: 500 * len(row[1])
    ),
)
