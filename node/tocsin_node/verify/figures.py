"""A drill's availability gaps and lateness, computed from what clients and handlers saw."""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from tocsin_node.core.model import namespace_of
from tocsin_node.verify.checker import lateness_ms
from tocsin_node.verify.history import Answer, Execution, Fault, History
from tocsin_node.verify.load import PULSE

# A gap is attributed to a fault for this long after the fault ends, unless another fault begins.
AFTERWARDS_MS = 10_000


@dataclass(frozen=True)
class GapTargets:
    """The target gaps for one kind of fault, in milliseconds; None means no target."""

    write_p50: int | None = None
    write_p99: int | None = None
    write_max: int | None = None
    start_p50: int | None = None
    start_max: int | None = None

    def __str__(self) -> str:
        said = [
            f"{what.replace('_', ' ')} {limit / 1000:g} s"
            for what, limit in vars(self).items()
            if limit is not None
        ]
        return ", ".join(said)


# These apply to an idle machine. Missing them on a busy one violates no guarantee.
TARGETS: Mapping[str, GapTargets] = {
    "leader killed": GapTargets(write_p50=1200, write_p99=3000, start_p50=1500),
    "leader frozen": GapTargets(write_max=5000, start_max=5000),
    "leader cut off": GapTargets(write_max=5000, start_max=5000),
    "restart": GapTargets(write_max=1000),
}


@dataclass(frozen=True)
class Figures:
    """A drill's measurements in milliseconds. Gaps are grouped by kind, with one per fault.

    Attributes:
        write_gap_ms: the longest time between two acknowledged writes around a fault.
        start_gap_ms: from the beginning of a fault to the first run started under a lease that
            was granted after it.
        lateness_ms: for each run, the time from its due time to the first call of its handler.
    """

    write_gap_ms: dict[str, list[int]] = field(default_factory=dict)
    start_gap_ms: dict[str, list[int]] = field(default_factory=dict)
    lateness_ms: list[int] = field(default_factory=list)


def figures(history: History) -> Figures:
    """Computes the measurements from a history."""
    found = Figures(lateness_ms=lateness_ms(history))
    starts = sorted(fault.start_ms for fault in history.faults)
    for fault in history.faults:
        following = next((ms for ms in starts if ms > fault.end_ms), fault.end_ms + AFTERWARDS_MS)
        gap = _write_gap(history, fault, following)
        if gap is not None:
            found.write_gap_ms.setdefault(fault.kind, []).append(gap)
        start = _start_gap(history, fault)
        if start is not None:
            found.start_gap_ms.setdefault(fault.kind, []).append(start)
    return found


@dataclass(frozen=True)
class Gaps:
    """All gaps after one kind of fault, over any number of drills, in milliseconds."""

    kind: str
    write: Sequence[int]
    start: Sequence[int]

    @property
    def count(self) -> int:
        return max(len(self.write), len(self.start))

    def missed(self) -> str:
        """The figures that exceed their targets; empty if none does."""
        asked = TARGETS.get(self.kind, GapTargets())
        found = {
            "write_p50": percentile(self.write, 0.5),
            "write_p99": percentile(self.write, 0.99),
            "write_max": percentile(self.write, 1),
            "start_p50": percentile(self.start, 0.5),
            "start_max": percentile(self.start, 1),
        }
        return ", ".join(
            what.replace("_", " ")
            for what, limit in vars(asked).items()
            if limit is not None and found[what] > limit
        )


def gaps_by_fault(all_figures: Iterable[Figures]) -> list[Gaps]:
    """The gaps of all drills together, one entry for each kind of fault."""
    write: dict[str, list[int]] = {}
    start: dict[str, list[int]] = {}
    for each in all_figures:
        for kind, gaps in each.write_gap_ms.items():
            write.setdefault(kind, []).extend(gaps)
        for kind, gaps in each.start_gap_ms.items():
            start.setdefault(kind, []).extend(gaps)
    kinds = sorted({*write, *start})
    return [Gaps(kind, write.get(kind, []), start.get(kind, [])) for kind in kinds]


def _write_gap(history: History, fault: Fault, until_ms: int) -> int | None:
    by_job: dict[str, list[int]] = {}
    for op in history.operations:
        if op.job.endswith(f"/{PULSE}") and op.answer is Answer.OK and op.end_ms is not None:
            by_job.setdefault(op.job, []).append(op.end_ms)
    return _longest(_pulse_gap(sorted(times), fault, until_ms) for times in by_job.values())


def _pulse_gap(acknowledged: Sequence[int], fault: Fault, until_ms: int) -> int | None:
    first = max(bisect_left(acknowledged, fault.start_ms) - 1, 0)
    last = bisect_left(acknowledged, min(until_ms, fault.end_ms + AFTERWARDS_MS))
    near = acknowledged[first : last + 1]
    is_followed = until_ms < fault.end_ms + AFTERWARDS_MS
    gaps = [
        later - earlier
        for earlier, later in pairwise(near)
        if not (is_followed and earlier >= fault.end_ms and later > until_ms)  # caused by the next
    ]
    return max(gaps, default=None)


def _start_gap(history: History, fault: Fault) -> int | None:
    by_namespace: dict[str, list[Execution]] = {}
    for each in history.executions:
        by_namespace.setdefault(namespace_of(each.job), []).append(each)
    return _longest(_first_start(executions, fault) for executions in by_namespace.values())


def _longest(gaps: Iterable[int | None]) -> int | None:
    """Namespaces can be in different shards, so the one that waited longest counts."""
    return max((gap for gap in gaps if gap is not None), default=None)


def _first_start(executions: Sequence[Execution], fault: Fault) -> int | None:
    before = [each.token for each in executions if each.start_ms < fault.start_ms]
    newest = max(before, default=0)
    after = [
        each.start_ms
        for each in executions
        if each.start_ms >= fault.start_ms and each.token > newest
    ]
    return min(after) - fault.start_ms if after else None


def percentile(values: Sequence[int], share: float) -> int:
    """The percentile at `share`, from 0 to 1; 0 if there are no values."""
    ordered = sorted(values)
    return ordered[min(int(len(ordered) * share), len(ordered) - 1)] if ordered else 0
