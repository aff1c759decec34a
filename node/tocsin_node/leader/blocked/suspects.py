"""Finds the jobs that may be blocked, if possible without scanning all jobs."""

from collections.abc import Iterable, Iterator

from tocsin_node.core import allowances
from tocsin_node.core.model import CHILD_MARK, Job
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked import progress

COPY_MAX = 20_000  # most index entries that may be copied without yielding to the event loop
NAMES_PER_STEP = 200
SEEN_SETS = 256  # how many sets a `Seen` spreads its names over


class Seen:
    """A set of names, stored as many small sets.

    Growing or freeing one large set would block the event loop for too long.
    """

    def __init__(self) -> None:
        self._sets = [set[str]() for _ in range(SEEN_SETS)]

    def add(self, name: str) -> bool:
        """Adds a name, and returns whether it was new."""
        # Choose the set by the high bits of the hash. A set places its items by the low bits, so
        # names with equal low bits would collide.
        names = self._sets[(hash(name) >> 32) % SEEN_SETS]
        is_new = name not in names
        names.add(name)
        return is_new

    def __contains__(self, name: str) -> bool:
        return name in self._sets[(hash(name) >> 32) % SEEN_SETS]

    def free(self) -> Iterator[None]:
        for names in self._sets:
            names.clear()
            yield


def _waiting_or_paused(state: State, batches: Iterable[list[str]]) -> Iterator[str | None]:
    few = min(state.waiting, state.run_indexes, key=len)
    if len(few) + len(state.pauses) <= COPY_MAX:
        yield from [name for name, pause in state.pauses.items() if pause.hold_index]
        for own in list(few.values()):
            yield own.name.removesuffix(CHILD_MARK) if own.pending or own.active else None
        return
    for batch in batches:
        for name in batch:
            runs = state.run_indexes.get(name)
            if holds.is_holding(state, name) or (
                runs is not None and (runs.pending or runs.active)
            ):
                yield name
        yield None


def _with_old_leased_run(state: State, now_ms: int) -> Iterator[str | None]:
    names = [*state.leases, *state.families.started]
    old_ms = now_ms - min(progress.FLOOR_MS, allowances.FLOOR_MS)
    for start in range(0, len(names), NAMES_PER_STEP):
        runs = filter(None, map(state.runs.get, names[start : start + NAMES_PER_STEP]))
        yield from [
            run.job
            for run in runs
            if run.origin.create_time_ms <= old_ms or 0 < run.stage.due_since_ms <= old_ms
        ]
        yield None


def suspects(state: State, now_ms: int, batches: Iterable[list[str]]) -> Iterator[str | None]:
    """Yields the jobs that have waiting or old work, a hold, or an upstream job that may be broken.

    A job may be repeated. None is yielded in between, so that the caller can let the event loop
    run.

    Args:
        batches: The names of all jobs, in short lists. They are read only if many runs wait.
    """
    yield from _waiting_or_paused(state, batches)
    yield from _with_old_leased_run(state, now_ms)
    yield from list(state.owed)
    for unfired in state.due.walk(now_ms - allowances.FLOOR_MS, NAMES_PER_STEP):
        yield from [job.name for job in unfired]
        yield None
    for upstream in list(state.needed_by):
        yield from list(state.needed_by.get(upstream, ())) if not state.job(upstream) else [None]
    seen = Seen()
    for upstream in list(state.dependants):
        job = state.job(upstream)
        stack = [upstream] if job is None or job.template.needs or upstream in state.failed else []
        while stack:
            for name in list(state.dependants.get(stack.pop(), ())):
                if seen.add(name):
                    stack.append(name)
                    yield name
        yield None
    yield from seen.free()


def suspects_among(state: State, now_ms: int, batches: Iterable[list[str]]) -> Iterator[str | None]:
    """Like `suspects`, but it reads only the jobs in `batches` and their upstream jobs."""
    sound: set[str] = set()
    for batch in batches:
        for job in filter(None, map(state.job, batch)):
            if _has_work(state, job, now_ms):
                yield job.name
            elif job.template.needs or job.template.after:
                yield job.name if _has_doubtful_upstream(state, job, sound) else None
        yield None


def _has_work(state: State, job: Job, now_ms: int) -> bool:
    runs = state.run_indexes.get(job.name)
    if runs is not None and (runs.pending or runs.active):
        return True
    is_unfired = not job.paused and (job.due_time_ms or now_ms) <= now_ms - allowances.FLOOR_MS
    return is_unfired or job.name in state.owed or holds.is_holding(state, job.name)


def _has_doubtful_upstream(state: State, job: Job, sound: set[str]) -> bool:
    """`sound` collects the jobs that have no cause for doubt in or above them."""
    if not all(state.job(need.job) for need in job.template.needs):
        return True
    stack, visited = [job], set[str]()
    while stack:
        for name in {each.job for each in stack.pop().template.after} - sound - visited:
            upstream = state.job(name)
            if upstream is None or upstream.template.needs or name in state.failed:
                return True
            visited.add(name)
            stack.append(upstream)
    sound.update(visited)
    return False
