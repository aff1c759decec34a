"""Finds what depends, through `needs`, on times of a job that are run again."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from graphlib import TopologicalSorter

from tocsin_node.core.model import SECOND_MS, Job, Need, OnExcluded, Run
from tocsin_node.core.rerun import RerunJob
from tocsin_node.core.rules.pipelines import backfill
from tocsin_node.core.rules.pipelines import needs as rules
from tocsin_node.core.rules.undone_work import written_off
from tocsin_node.core.store.state import State
from tocsin_node.planning import windows
from tocsin_node.planning.causes import is_waiting
from tocsin_node.planning.needs import Gap, Judge, Question, Why, predates, questions
from tocsin_node.schedule import Exclusion, exclusion_of

JOBS_MAX = 100  # of one backfill with its downstream jobs
RUNS_MAX = 20_000


class TooLarge(Exception):
    pass


@dataclass(slots=True)
class Plan:
    jobs: list[RerunJob] = field(default_factory=list)  # the backfilled job first
    denied: list[str] = field(default_factory=list)  # dependants that the caller may not run
    # The times that are left out for lack of an input, by their job and the job that they need.
    lacking: dict[tuple[str, str], list[int]] = field(default_factory=dict)


def plan_rerun(
    state: State, root: Job, times: list[int], may_run: Callable[[str], bool], plan: Plan
) -> Iterator[None]:
    """Fills in the plan, yielding between small steps. Raises TooLarge."""
    jobs = _downstream_jobs(state, root, may_run, plan)
    graph = {
        name: [n.job for n in job.template.needs if n.job in jobs] for name, job in jobs.items()
    }
    calendars_by_job = {name: _skipping_calendars(state, job) for name, job in jobs.items()}
    affected, total = {root.name: times}, len(times)
    created = {root.name: times}
    inputs = _Inputs(state, affected)
    plan.jobs.append(RerunJob.of(root.name, root.uid, times))
    for name in TopologicalSorter(graph).static_order():
        if name == root.name:
            continue
        job, found = jobs[name], set[int]()
        calendars = calendars_by_job[name]
        for need in job.template.needs:
            for time_ms in _affected(job, need, jobs.get(need.job), affected.get(need.job, [])):
                if time_ms and not (calendars and calendars.excluded(time_ms // SECOND_MS)):
                    found.add(time_ms)
                if total + len(found) > RUNS_MAX:
                    raise TooLarge(f"more than {RUNS_MAX} runs; backfill a shorter period")
                yield
        for time_ms in sorted(found):
            for upstream in inputs.lacking(job, time_ms):
                plan.lacking.setdefault((name, upstream), []).append(time_ms)
                found.discard(time_ms)
            yield
        affected[name] = sorted(found)
        # A run that still waits will see the new upstream results by itself.
        for run in rules.waiting_runs(state, name):
            if run.covers_count == 1 and _sees_new_results(state, run, created):
                found.discard(run.nominal_time_ms or 0)
        if found:
            total += len(found)
            created[name] = sorted(found)
            plan.jobs.append(RerunJob.of(name, job.uid, created[name]))
    if total > RUNS_MAX:
        raise TooLarge(f"more than {RUNS_MAX} runs; backfill a shorter period")


def _sees_new_results(state: State, run: Run, created: dict[str, list[int]]) -> bool:
    """Whether a waiting run will read the results of the new runs, and not its own backfill's.

    Args:
        created: by job, the sorted times for which the new backfill creates runs.
    """
    if (owner := state.reruns.get(run.origin.rerun)) is None:
        return not run.origin.rerun
    if owner.is_repair:
        return True
    if owner.jobs[0].job == run.job:
        return False
    for question in questions(state, run):
        name, upstream = question.need.job, state.job(question.need.job)
        if upstream is None or owner.of_job(name) is None:
            continue
        if _is_needed(created.get(name, []), upstream, question.after_ms, question.until_ms):
            return False
    return True


class _Inputs:
    """Finds the inputs that a downstream run would lack, because no run has produced them."""

    def __init__(self, state: State, planned: dict[str, list[int]]) -> None:
        self._state = state
        self._judge = Judge(state)
        self._planned = planned  # by job, the sorted times that this backfill runs
        self._left_out: dict[str, list[int]] = {}  # likewise, those that lack an input

    def lacking(self, job: Job, time_ms: int) -> list[str]:
        """The jobs whose input a time lacks. Call it for upstream jobs first, and in time order."""
        previous_ms = windows.planned_before(job, time_ms - 1)
        names = [
            need.job
            for need in job.template.needs
            if self._lacks(need, *windows.window(job.template, need, previous_ms, time_ms))
        ]
        if names:
            self._left_out.setdefault(job.name, []).append(time_ms)
        return list(dict.fromkeys(names))

    def _lacks(self, need: Need, after_ms: int, until_ms: int) -> bool:
        if (upstream := self._state.job(need.job)) is None:
            return False  # The run waits, and reports the deletion.
        if _is_needed(self._left_out.get(need.job, []), upstream, after_ms, until_ms):
            return True
        if _is_needed(self._planned.get(need.job, []), upstream, after_ms, until_ms):
            return False
        if not upstream.template.schedules or not predates(self._state, upstream, until_ms):
            return False
        if windows.planned_before(upstream, until_ms) is None:
            return True
        question = Question(need, after_ms, until_ms, 0, replaced=False, is_downstream=True)
        return not all(map(self._is_coming, self._judge.answer(question).gaps))

    def _is_coming(self, gap: Gap) -> bool:
        """Whether a time has an unfinished run, or another backfill has yet to reach it."""
        if gap.why is Why.UNFINISHED:
            return True
        if (change := backfill.of_job(self._state, gap.job)) is None:
            return False
        order = backfill.Order.read(change.subject)
        is_ahead = backfill.after_ms(change) < gap.time_ms
        return bool(order.again) and is_ahead and max(gap.time_ms, gap.last_ms) <= order.to_ms


def _is_needed(times: list[int], upstream: Job, after_ms: int, until_ms: int) -> bool:
    """Whether a window needs one of these sorted times of its upstream job."""
    at = bisect_right(times, until_ms)
    return at > 0 and (
        times[at - 1] > after_ms or times[at - 1] == windows.planned_before(upstream, until_ms)
    )


def _downstream_jobs(
    state: State, root: Job, may_run: Callable[[str], bool], plan: Plan
) -> dict[str, Job]:
    jobs, queue, denied = {root.name: root}, [root.name], set[str]()
    while queue:
        for name in sorted(state.needed_by.get(queue.pop(), ())):
            if not may_run(name):
                denied.add(name)
            elif name not in jobs and (job := state.job(name)) is not None:
                if len(jobs) == JOBS_MAX:
                    raise TooLarge(f"more than {JOBS_MAX} jobs; backfill them separately")
                jobs[name] = job
                queue.append(name)
    plan.denied = sorted(denied)
    return jobs


def _affected(job: Job, need: Need, upstream: Job | None, times: list[int]) -> Iterator[int]:
    """Yields the past times of a job that need one of these upstream times, and 0 for others."""
    if upstream is None or not times:
        return
    spec, table = job.template, windows.timetable(job)
    # The last time stays the newest one until the upstream's next, and is in one more window.
    next_ms = windows.timetable(upstream).next_after(times[-1]) or job.mark_time_ms + need.offset_ms
    slack_ms = rules.slack_ms(need)
    end_ms = table.next_after(next_ms - need.offset_ms + slack_ms) or job.mark_time_ms
    start_ms = times[0] - need.offset_ms - slack_ms - 1
    if need.same_day:
        start_ms = windows.reaching_ms(spec, need, times[0]) - 1
    previous_ms = windows.planned_before(job, start_ms)
    for number, time_ms in enumerate(table.between(start_ms, min(end_ms, job.mark_time_ms))):
        if number > 50 * RUNS_MAX:
            raise TooLarge(f"{job.name} has too many times in the period; backfill a shorter one")
        after_ms, until_ms = windows.window(spec, need, previous_ms, time_ms)
        yield time_ms if _is_needed(times, upstream, after_ms, until_ms) else 0
        previous_ms = time_ms


def _skipping_calendars(state: State, job: Job) -> Exclusion | None:
    spec = job.template
    if not spec.exclusions or spec.on_excluded is not OnExcluded.SKIP:
        return None
    return exclusion_of(state.calendars_of(spec))


def unmet_because_of(
    state: State, runs: Iterable[Run], may_run: Callable[[str], bool]
) -> Iterator[str]:
    """Yields the runs that failed because they need these, even indirectly, or "" to pause."""
    judge, queue, seen = Judge(state), list(runs), set[str]()
    while queue:
        cause = queue.pop(0)
        for job in filter(may_run, sorted(state.needed_by.get(cause.job, ()))):
            waiting = (run.name for run in rules.waiting_runs(state, job))
            for name in [*state.failed.get(job, ()), *waiting]:
                run = state.runs.get(name)
                is_open = run is not None and not written_off.has_run(state, run)
                if run and is_open and name not in seen and _needs(judge, run, cause):
                    seen.add(name)
                    queue.append(run)
                    yield name if rules.unmet_cause(run) else ""
                yield ""


def _needs(judge: Judge, run: Run, cause: Run) -> bool:
    is_blocked = is_waiting(run) or rules.unmet_cause(run)
    if not is_blocked or cause.covers_to_ms is None or cause.covers_from_ms is None:
        return False
    return any(
        answer.times.job == cause.job
        and answer.times.after_ms < cause.covers_to_ms
        and cause.covers_from_ms <= answer.times.until_ms
        for answer in judge.of_run(run)
    )
