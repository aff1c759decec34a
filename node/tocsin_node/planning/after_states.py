"""The state of each time that a job's runs inherit through `after`, for each upstream job."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from tocsin_node.core.model import FINAL_STATES, Condition, Job, Run, namespace_of
from tocsin_node.core.store import after_results
from tocsin_node.core.store.ledger import HANDLED
from tocsin_node.core.store.retention import EVERY_NAMESPACE, AfterResults
from tocsin_node.core.store.state import State
from tocsin_node.planning import windows
from tocsin_node.planning.graph import Span
from tocsin_node.planning.timeline import Timeline, TimeState, recency, skipping_calendars, word

_PER_STEP = 256


def read(
    state: State, job: Job, runs: Iterable[Iterable[Run]], span: Span, found: list[Timeline]
) -> Iterator[None]:
    """Appends a timeline for each upstream job, with the times whose period touches `span`.

    Args:
        runs: the job's stored runs, a few at a time.
    """
    newest: defaultdict[str, dict[int, Run]] = defaultdict(dict)
    for some in runs:
        for run in some:
            period = run.origin.inherited
            if period and period.from_ms <= span.last_ms and span.first_ms <= period.to_ms:
                own, time_ms = newest[after_results.upstream_job(run)], period.nominal_time_ms
                own[time_ms] = max(own.get(time_ms, run), run, key=recency)
        yield
    recorded = (each.upstream for each in state.retention.of(job.name).after)
    for upstream in sorted({*newest, *recorded, *(each.job for each in job.template.after)}):
        kept, line = after_results.of(state, job.name, upstream), Timeline()
        _add_unknown(state, job, kept, span, line)
        yield from _add_results(kept, newest[upstream], span, line)
        found.append(line)


def _add_results(
    kept: AfterResults, runs: dict[int, Run], span: Span, line: Timeline
) -> Iterator[None]:
    """Adds the recorded results, and the stored runs that no later result can have replaced."""
    singles: dict[int, TimeState] = {}
    for number, series in enumerate(kept.series, start=1):
        before_ms, after_ms, count = series.shape
        if times := series.between(span.first_ms - after_ms - 1, span.last_ms + before_ms):
            result = HANDLED if series.is_handled else series.result.name.lower()
            like = _state(kept, times[0], result, count)._replace(reach_ms=(before_ms, after_ms))
            if len(times) == 1:
                singles[like.time_ms] = like
            else:
                line.add(like, times[-1], series)
        if number % _PER_STEP == 0:
            yield
    for number, (time_ms, run) in enumerate(runs.items(), start=1):
        stored = kept.at(time_ms)
        decides = time_ms > kept.floor_ms if stored is None else stored.result is run.state
        if decides or run.state not in FINAL_STATES:
            count = run.origin.inherited.count if run.origin.inherited else 0
            singles[time_ms] = _state(kept, time_ms, word(run), count, run)
        if number % _PER_STEP == 0:
            yield
    line.set_singles(singles.values())


def _state(
    kept: AfterResults, time_ms: int, state: str, count: int = 0, run: Run | None = None
) -> TimeState:
    return TimeState(time_ms, state, run, "", count if count > 1 else 0, kept.upstream)


def _add_unknown(state: State, job: Job, kept: AfterResults, span: Span, line: Timeline) -> None:
    """Adds the upstream times for which the job may have had a run whose result was not kept."""
    until_ms = min(span.last_ms, max(kept.floor_ms, min(kept.since_ms, _evicted_ms(state, job))))
    if until_ms < span.first_ms or kept.upstream not in _followed(job):
        return
    if (source := _scheduled_source(state, kept.upstream)) is not None:
        like = _state(kept, max(span.first_ms, job.create_time_ms), "unknown")
        calendars = skipping_calendars(state, source.template)
        line.add(like, until_ms, windows.timetable(source), calendars)


def _evicted_ms(state: State, job: Job) -> int:
    """The latest time at which an evicted run of the job can have ended; -1 if there is none."""
    retention, own = state.retention, state.run_indexes.get(job.name)
    marks = (retention.evicted.get(each, 0) for each in (namespace_of(job.name), EVERY_NAMESPACE))
    if max(retention.since_index, *marks) < job.uid:
        return -1
    oldest = state.runs[next(iter(own.done))] if own and own.done else None
    return (oldest.end_time_ms if oldest else None) or state.time_ms


def _followed(job: Job) -> list[str]:
    """The upstream jobs whose every success starts a run of this one."""
    return [each.job for each in job.template.after if each.condition is not Condition.FAILURE]


def _scheduled_source(state: State, name: str) -> Job | None:
    """The nearest job with a schedule, going up from `name` through `after`."""
    queue, seen = [name], {name}
    for job in filter(None, map(state.job, queue)):
        if job.template.schedules:
            return job
        queue += (each for each in _followed(job) if each not in seen)
        seen.update(_followed(job))
    return None
