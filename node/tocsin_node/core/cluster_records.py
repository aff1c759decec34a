"""The replicated records about the cluster itself. As in model/, field order is stored format."""

from typing import Annotated

from tocsin_node.core.compat import Since
from tocsin_node.core.model import Record


class Term(Record, frozen=True):
    """A Raft term, recorded by its leader's first entry."""

    term: int
    index: int  # log index of its first entry
    time_ms: int
    node_id: str


class Restored(Record, frozen=True):
    """The cluster's latest restore from a backup."""

    index: int  # log index of the entry that ended every lease
    time_ms: int
    in_flight_count: int  # how many runs were leased when the backup was taken
    in_flight: tuple[str, ...]  # the names of those runs, up to `machine.IN_FLIGHT_MAX`
    backup_time_ms: Annotated[int, Since(9)] = 0  # of the backup's last entry; 0: unknown


class TimeBase(Record, frozen=True):
    """How a leader last set cluster time. See `BeginTerm.clock_source` for the sources."""

    source: str
    node_id: str  # the node whose wall clock was trusted, if any
    forward_ms: int  # how far cluster time jumped forward
    index: int
    time_ms: int
    # While cluster time is provisional, the last time that was not; see recovery/provisional.py.
    provisional_since_ms: Annotated[int | None, Since(11)] = None


class Alarm(Record, frozen=True):
    """The cluster's alarms of one kind, as last reported to subscriptions."""

    kind: str
    count: int
    text: str
