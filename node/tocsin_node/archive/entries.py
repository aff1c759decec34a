"""What one log entry gives the archive, and how much memory that is estimated to take."""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from tocsin_node.archive.records import Source, Span
from tocsin_node.core.access import Offboarding
from tocsin_node.core.model import Run
from tocsin_node.core.store.state import Edit

RECORD_BYTES = 400  # the estimate for an entry, run, attempt or job, without its users' data


class Entry(NamedTuple):
    span: Span
    source: Source
    runs: Sequence[Run]
    edits: Iterable[Edit]
    marks: Mapping[str, Offboarding] = {}  # those of the records' namespaces at that time
    size_bytes: int = 0
    elapsed_ms: int = 0  # when it was buffered
    earlier: Container[str] = ()  # the children whose parents are from before those marks
    was_postponed: bool = False  # its runs ended earlier, and count against the limit on the wait


def estimated_bytes(runs: Sequence[Run], edits: Iterable[Edit] = ()) -> int:
    return RECORD_BYTES + _runs_bytes(runs) + sum(map(_edit_bytes, edits))


def _runs_bytes(runs: Sequence[Run]) -> int:
    size, stage, origin = RECORD_BYTES * len(runs), None, None
    for run in runs:
        size += len(run.result)
        if run.origin is not origin:
            origin = run.origin
            size += origin.input_bytes
        if run.stage is not stage:
            stage = run.stage
            size += len(stage.checkpoint)
            for attempt in stage.attempts:
                size += RECORD_BYTES + len(attempt.details) + len(attempt.error_message)
    return size


def _edit_bytes(edit: Edit) -> int:
    return sum(RECORD_BYTES + len(job.payload) for job in edit.jobs)
