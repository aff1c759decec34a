"""The versions of the snapshot format, and the records that hold its largest sections."""

from collections.abc import Iterable, Iterator
from typing import Annotated, TypeVar

import msgspec

from tocsin_node.core.cluster_records import Restored, TimeBase
from tocsin_node.core.compat import Since
from tocsin_node.core.model import (
    AlertState,
    JobSpec,
    Limits,
    Origin,
    Record,
    Request,
    Run,
    RunProgress,
)

OLDEST_SNAPSHOT_VERSION = 5  # the first released version; never raise it, as old data must load
SNAPSHOT_VERSION = 5
# Identifies the exact encoding that this release gives a state. Two nodes compare digests of their
# state only if they have the same `FORM`, because equal states may otherwise differ in bytes.
# A new command schema leaves it unchanged, so that nodes can compare states during an upgrade.
FORM = 7

_T = TypeVar("_T")


class _Jobs(Record, frozen=True):
    """Jobs in a snapshot, stored as one list (column) per field.

    A column whose values are all equal stores the value once. Most times are stored as offsets from
    another column, because the offsets are usually equal even where the times differ.
    """

    name: list[str]
    uid: list[int]
    version: list[int]  # offset from uid
    # Each job's template (its definition without the payload), as a position among the snapshot's
    # templates, which are numbered in order of first use.
    template: list[int]
    create_time_ms: list[int]
    update_time_ms: list[int]  # offset from create_time_ms
    anchor_time_ms: list[int]  # offset from create_time_ms
    mark_time_ms: list[int]  # offset from anchor_time_ms
    next_time_ms: list[int | None]
    due_time_ms: list[int | None]  # offset from next_time_ms, if that is set
    paused: list[bool]
    pause_note: list[str]
    deleted: list[bool]
    version_mark_time_ms: list[int]  # offset from anchor_time_ms
    run_count: list[int]
    watch: list[AlertState | None]
    payload: list[bytes]


class _Requests(Record, frozen=True):
    """Requests in a snapshot, by column like `_Jobs`."""

    id: list[str]
    digest: list[bytes]
    subject: list[str]
    index: list[int]
    time_ms: list[int]

    def each(self) -> Iterator[Request]:
        # Requests of one entry share the objects for their index and time.
        numbers: dict[int, int] = {}
        count, share = len(self.id), numbers.setdefault
        indexes = expand(list(map(share, self.index, self.index)), count)
        times = expand(list(map(share, self.time_ms, self.time_ms)), count)
        return map(Request, self.digest, self.subject, indexes, times)


class _Runs(Record, frozen=True):
    """Runs in a snapshot, with one list per field.

    `origins` and `stages` hold each distinct record once. `origin` and `stage` give each run's
    position in those lists.
    """

    name: list[str]
    job: list[str]
    uid: list[int]
    version: list[int]
    origins: list[Origin]
    origin: list[int]  # position in `origins`
    stages: list[RunProgress]
    stage: list[int]
    result: list[bytes]

    def each(self, templates: Iterable[JobSpec]) -> Iterator[Run]:
        """Rebuilds the runs."""
        count = len(self.name)
        return map(
            Run,
            self.name,
            self.job,
            expand(self.uid, count),
            expand(self.version, count),
            [self.origins[place] for place in expand(self.origin, count)],
            [self.stages[place] for place in expand(self.stage, count)],
            templates,
            expand(self.result, count),
        )


class _Head(Record, frozen=True):
    """First chunk of a snapshot."""

    snapshot_version: int
    index: int
    term: int
    time_ms: int
    limits: Limits
    request_floor_ms: int = 0
    schema: int = 1
    incarnation: str = ""
    restored: Restored | None = None
    base: TimeBase | None = None
    tzdata: str = ""
    outages: Annotated[tuple[tuple[int, int], ...], Since(9)] = ()


class _Section(Record, frozen=True):
    """A snapshot chunk other than the first. It holds rows of the section called `name`.

    `Captured.chunks` defines the order of the sections.
    """

    name: str
    rows: msgspec.Raw


def expand(values: list[_T], count: int) -> list[_T]:
    """Expands a column that was stored as a single value to `count` values."""
    return values * count if len(values) == 1 else values
