"""The values and errors that pass between a node, its archive's processes and its peers."""

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import msgspec

from tocsin_node.core.model import Job, Record, Run

BATCH_BYTES = 2 * 1024**2  # a write or an answer ends with the record that reaches this size

_T = TypeVar("_T")

decode_run = msgspec.msgpack.Decoder(Run).decode
decode_job = msgspec.msgpack.Decoder(Job).decode


class Unavailable(Exception):
    """The archive cannot do this now. The message is the reason, and holds no user's data."""


class TimedOut(Unavailable):
    """A query reached its time limit."""


class Damage(NamedTuple):
    """Locates a record that cannot be decoded."""

    table: str
    job: str
    time_ms: int  # a run's end, or a definition's beginning


def decoded(decode: Callable[[bytes], _T], record: bytes) -> _T | None:
    """Returns None if the record is damaged."""
    try:
        return decode(record)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


def continues(later: bytes, earlier: bytes) -> bool:
    """Whether one record of a run is a retry of another, and still has its last attempt.

    An end without an attempt leaves no such proof.
    """
    new, old = decoded(decode_run, later), decoded(decode_run, earlier)
    if new is None or old is None or new.hand_retry_count <= old.hand_retry_count:
        return False
    if not old.attempts:
        return False
    return any(each.token == old.attempts[-1].token for each in new.attempts)


class Rows(NamedTuple):
    rows: list[tuple[Any, ...]]
    is_cut: bool = False  # they reached `BATCH_BYTES`, so more may match


class Coverage(NamedTuple):
    """The times since which nothing is missing, except within `gaps`. 0 is the cluster's start."""

    runs_since_ms: int
    definitions_since_ms: int
    gaps: list[tuple[int, int]]


class Status(NamedTuple):
    """What operators see of an archive."""

    is_on: bool = False
    size_bytes: int = 0
    reach_ms: int = 0  # how far back every namespace's runs go
    lag_ms: int = 0
    gap_count: int = 0


class Span(Record, frozen=True):
    """The entries of one log after `from_index`, up to and including `to_index`."""

    shard: int
    incarnation: str
    from_index: int
    to_index: int
    from_ms: int  # 0: the log had no jobs before the span
    to_ms: int
    is_imported: bool = False  # what memory still held from before the span has been written

    @property
    def log(self) -> tuple[int, str]:
        return self.shard, self.incarnation


class Source(Record, frozen=True):
    """Where a record was taken from."""

    shard: int = 0
    restore_ms: int = 0  # the time of the cluster's latest restore until then
    is_imported: bool = False  # from memory, which may have lost outputs, and not from its entry


class RunGroup(msgspec.Struct, array_like=True):
    source: Source
    records: list[bytes]  # each an encoded `Run`
    owners_ms: list[int] = []  # `Access.owner_ms` for each record; empty if all are 0


class Definition(Record, frozen=True):
    source: Source
    record: bytes  # an encoded `Job`
    time_ms: int
    owner_ms: int = 0  # `Access.owner_ms` when it was taken
    principal: str = ""
    action: str = ""


class Floor(Record, frozen=True):
    """The time up to which a limit has removed a namespace's rows. "" stands for every one."""

    table: str
    namespace: str
    time_ms: int


class Batch(msgspec.Struct, array_like=True):
    """One transaction. A span goes with or after the last of its records."""

    runs: list[RunGroup] = []
    definitions: list[Definition] = []
    spans: list[Span] = []
    floors: list[Floor] = []


class Contents(msgspec.Struct, frozen=True, array_like=True):
    spans: list[Span] = []  # by shard and time
    floors: list[Floor] = []
    size_bytes: int = 0
    file: str = ""  # a random id, which changes when the file is replaced
    set_aside: str = ""  # the path of a file that is no longer used
    oldest_ms: int = 0  # when the oldest run ended


class Cursor(Record, frozen=True):
    """A position among one shard's rows up to `to_ms`: first the definitions, then the runs."""

    shard: int
    from_ms: int
    to_ms: int
    in_runs: bool = False
    after: tuple[int, str, int] | None = None  # time, namespace and row id
    file: str = ""  # the id of the file that the position refers to


class Page(Record, frozen=True):
    batch: Batch
    following: Cursor | None
