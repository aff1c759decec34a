"""Builds the grid that has a row for each job and a column for each day or hour.

Each cell summarises the results of the job's scheduled times in that day or hour.
"""

from collections.abc import Iterable, Iterator
from itertools import islice, pairwise

from tocsin.v1 import overview_pb2 as pb
from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.core.model import DAY_MS, Condition, Job, Run
from tocsin_node.core.rules.pipelines import needs
from tocsin_node.core.rules.pipelines.dependants import upstream_jobs
from tocsin_node.core.store.state import State
from tocsin_node.planning import gaps, periods
from tocsin_node.planning.causes import Causes, Sees
from tocsin_node.planning.graph import Member
from tocsin_node.planning.states import JobStates, is_dismissed
from tocsin_node.planning.timeline import ORDER, Stretch, TimeState
from tocsin_node.schedule import BadSchedule, load_zone
from tocsin_node.service._convert import put_time

JOBS_MAX = 100
COLUMNS_MAX = 168
COLUMNS_DEFAULT = {"day": 30, "hour": 24}
COUNTED_MAX = 1_500  # most scheduled times counted in one cell
ALL_COUNTED_MAX = 600_000
DIAGNOSED_MAX = 1_000  # most waiting runs for which the grid looks up what blocks them
STRETCHES_PER_STEP = 16
_EARLIEST_MS, _LATEST_MS = 365 * DAY_MS, 2_932_000 * DAY_MS  # the years 1971 and 9997

_UNSUCCESSFUL = "failed", "cancelled", "missed", "skipped"
_NOT_DUE = ORDER.index("not_due")
# "covered" is a success, so it must not hide a time that has no result.
_ORDER = tuple(dict.fromkeys((*ORDER[:_NOT_DUE], "handled", "covered", *ORDER[_NOT_DUE:])))
_RANK = {state: rank for rank, state in enumerate(_ORDER)}
_OUTRANKED_BY_GAP = ("", *_ORDER[_NOT_DUE:])


def columns(request: pb.GetJobGridRequest, now_ms: int, faults: Violations) -> list[int]:
    """Validates a request's range. Returns the start of each column, then the end of the last."""
    period = request.period or "day"
    if period not in periods.PERIODS:
        faults.expected("period", period, " or ".join(periods.PERIODS))
    ends = {}
    for field in ("from_time", "to_time"):
        if request.HasField(field):
            ends[field] = admission.time_ms(getattr(request, field), field, faults)
            if not _EARLIEST_MS <= ends[field] <= _LATEST_MS:
                faults.add(field, "expected a time in the years 1971 to 9997")
    first_ms, last_ms = ends.get("from_time"), ends.get("to_time", now_ms)
    if first_ms is not None and first_ms > last_ms:
        faults.add("from_time", "the range starts after its end, which defaults to now")
    try:
        zone = load_zone(request.time_zone or "UTC")
    except BadSchedule:
        faults.expected("time_zone", request.time_zone, "an IANA name such as Europe/Berlin")
    faults.refuse_if_any()
    most = COLUMNS_DEFAULT[period] if first_ms is None else COLUMNS_MAX
    found = []
    for time_ms in islice(periods.bounds(period, zone, last_ms), most + 1):
        found.append(time_ms)
        if first_ms is not None and time_ms <= first_ms:
            break
    if first_ms is not None and found[-1] > first_ms:
        faults.add("from_time", f"a grid has at most {COLUMNS_MAX} {period}s; shorten the range")
    return found[::-1]


def fill(
    proto: pb.JobGrid,
    state: State,
    members: dict[str, Member],
    bounds: list[int],
    *,
    now_ms: int,
    sees: Sees,
    evicted: list[tuple[pb.GridCell, str]],
) -> Iterator[None]:
    """Adds the columns and a row for each job in `members`, yielding so the caller can pause.

    Args:
        evicted: receives each cell whose run is not in memory, with that run's probable name.
    """
    for start_ms in bounds[:-1]:
        put_time(proto.column_time.add(), start_ms)
    put_time(proto.end_time, bounds[-1])
    put_time(proto.read_time, now_ms)
    most = min(COUNTED_MAX, ALL_COUNTED_MAX // max(1, len(members) * len(proto.column_time)))
    waiting: list[tuple[pb.GridCell, TimeState]] = []
    followers: list[tuple[Job, JobStates]] = []
    for member in _by_pipeline(members):
        job = member.job
        row = proto.rows.add(job=job.name, level=member.level)
        row.scheduled = bool(job.template.schedules)
        states = JobStates(state, job)
        span = bounds[0], min(bounds[-1] - 1, now_ms)
        yield from states.load(*span)
        yield from states.mark_out_of_date(*span)
        for start_ms, end_ms in pairwise(bounds):
            stretches = states.stretches(start_ms, min(end_ms - 1, now_ms), most)
            cell = row.cells.add()
            stretches = _noting_dismissals(cell, state, job, stretches)
            yield from _summarise(cell, states, stretches, waiting, evicted)
            cell.dismissed &= cell.state in _UNSUCCESSFUL
        yield from _mark_gap(row, gaps.of_job(state, job), bounds)
        if job.template.after and not row.scheduled:
            followers.append((job, states))
    yield from _mark_blocked(state, waiting[:DIAGNOSED_MAX], sees)
    yield from _mark_unstarted(state, proto, followers)
    evicted[:] = [(cell, run) for cell, run in evicted if cell.state != "deleted"]


def _noting_dismissals(
    cell: pb.GridCell, state: State, job: Job, stretches: Iterable[Stretch]
) -> Iterator[Stretch]:
    """Passes the stretches on. The cell is dismissed if each unsuccessful time is known to be."""
    cell.dismissed = True
    for stretch in stretches:
        first, size, _ = stretch
        if cell.dismissed and first.state in _UNSUCCESSFUL:
            cell.dismissed = size == 1 and is_dismissed(state, job, first)
        yield stretch


def _mark_gap(row: pb.GridRow, gap: gaps.Gap | None, bounds: list[int]) -> Iterator[None]:
    """Adds the times that never ran because the job was deleted."""
    if gap is None:
        return
    row.gap_notes.extend(gap.report(bounds[0], bounds[-1] - 1).notes)
    for cell, (start_ms, end_ms) in zip(row.cells, pairwise(bounds), strict=True):
        for stretch in gap.stretches(start_ms, end_ms - 1):
            if not gap.is_restored:  # A restored job has counted these times as unknown.
                cell.count += stretch.size
                cell.truncated |= not stretch.is_exact
            if cell.state in _OUTRANKED_BY_GAP:
                cell.state, cell.run = "deleted", ""
                put_time(cell.time, stretch.first_ms)
            yield


def _mark_blocked(
    state: State, waiting: list[tuple[pb.GridCell, TimeState]], sees: Sees
) -> Iterator[None]:
    causes = Causes(state)
    for cell, each in waiting:
        run = None if cell.blocked or each.run is None else state.runs.get(each.run.name)
        if run is not None and (blockage := causes.of_run(run, sees)) is not None:
            cell.blocked, cell.run = True, run.name
            cell.blocked_by = blockage.run if blockage.is_named else ""
            put_time(cell.time, each.time_ms)
        yield


def _mark_unstarted(
    state: State, proto: pb.JobGrid, followers: list[tuple[Job, JobStates]]
) -> Iterator[None]:
    """Marks the cells in which an `after` job has no run for an upstream time that needs repair."""
    rows = {row.job: row.cells for row in proto.rows}
    lacking: dict[tuple[str, int], int] = {}  # such a time, by job and column
    for job, states in followers:  # upstream first
        for after in job.template.after:
            if after.condition is Condition.FAILURE:
                continue
            ends = ("failed", "cancelled") if after.condition is Condition.SUCCESS else ()
            for at, above in enumerate(rows.get(after.job, ())):
                if not above.blocked and above.state not in ("missed", "skipped", *ends):
                    continue
                cell = rows[job.name][at]
                time_ms = lacking.get((after.job, at), above.time.ToMilliseconds())
                cause = above.blocked_by if above.blocked else above.run
                if (
                    cell.state in ("", "succeeded", "covered")
                    and not (above.unscheduled or above.dismissed)
                    and _is_owed(job, time_ms, state.runs.get(cause))
                    and all(each.upstream != after.job for each in states.times(time_ms, time_ms))
                ):
                    cell.blocked, lacking[job.name, at] = True, time_ms
                    cell.blocked_by = cause
                yield


def _is_owed(job: Job, time_ms: int, upstream: Run | None) -> bool:
    """Whether an `after` job existed at an upstream time, or when a backfill created its run."""
    return max(time_ms, upstream.create_time_ms if upstream else 0) >= job.create_time_ms


def _by_pipeline(members: dict[str, Member]) -> list[Member]:
    """Sorts the jobs so that those connected by dependencies are adjacent.

    Connected jobs keep their order relative to each other.
    """
    groups = {name: {name} for name in members}
    for name, member in members.items():
        for other in upstream_jobs(member.job.template):
            if other in groups and groups[other] is not groups[name]:
                joined = groups[name] | groups[other]
                groups.update(dict.fromkeys(joined, joined))
    return sorted(members.values(), key=lambda member: min(groups[member.job.name]))


def _summarise(
    cell: pb.GridCell,
    states: JobStates,
    stretches: Iterable[Stretch],
    waiting: list[tuple[pb.GridCell, TimeState]],
    evicted: list[tuple[pb.GridCell, str]],
) -> Iterator[None]:
    """Fills in a cell, whose state is the worst state among its scheduled times.

    If that state is "waiting", the times that wait are appended to `waiting`.
    """
    worst: list[TimeState] = []
    covering: dict[str, int] = {}
    for number, (first, size, is_exact) in enumerate(stretches, start=1):
        state = "covered" if first.state == "succeeded" and first.covers else first.state
        if not worst or _RANK[state] < _RANK[cell.state]:
            cell.state, worst = state, []
        if state == cell.state:
            worst.append(first)
        cell.count += size * (state != "excluded")
        cell.succeeded_count += size * (first.state == "succeeded")
        cell.truncated |= not is_exact
        if first.covers:
            covering[states.run_name(first)] = first.covers
        if number % STRETCHES_PER_STEP == 0:
            yield
    if cell.state == "waiting":
        waiting.extend((cell, each) for each in worst[:DIAGNOSED_MAX])
    if cell.state == "failed":
        cell.upstream_unmet = all(each.run and needs.unmet_cause(each.run) for each in worst)
    if worst:
        first = min(worst, key=lambda each: (each.run is None, each.time_ms))
        put_time(cell.time, first.time_ms)
        if (run := states.stored_run(first)) is not None:
            cell.run, cell.unscheduled = run.name, run.origin.period is None
        else:
            evicted.append((cell, states.run_name(first)))
        cell.covering_run_count, cell.covered_count = len(covering), sum(covering.values())
    yield
