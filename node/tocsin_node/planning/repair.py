"""Surveys a period of a pipeline, and plans its repair (see core/rules/pipelines/repairs.py).

The survey covers the named jobs, the jobs below them, and the times that all those need. Any other
job takes part only with the times that need a repaired time. The plan and the progress of a repair
are the same survey, made before and after it begins.

Generators yield between small steps, and the state may change during each pause.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter

from tocsin_node.core.job_traits import same_execution
from tocsin_node.core.model import Condition, Extra, Job, Need, Run, RunState
from tocsin_node.core.rerun import RerunJob
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.by_request import params, recreating
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.pipelines import repairs, reruns
from tocsin_node.core.rules.pipelines.backfill import Order
from tocsin_node.core.rules.undone_work import undone, written_off
from tocsin_node.core.store import after_results
from tocsin_node.core.store.state import State
from tocsin_node.planning import advice, exclusions, gaps, graph, windows
from tocsin_node.planning.downstream import JOBS_MAX, RUNS_MAX, TooLarge
from tocsin_node.planning.graph import Span
from tocsin_node.planning.needs import Judge
from tocsin_node.planning.states import END_MS, JobStates, stale_times
from tocsin_node.planning.timeline import TimeState

TIMES_MAX = 200_000  # examined by one survey
PROBLEMS_MAX = 20  # listed per job: this many unsuccessful times, and this many unknown ones
NOTES_MAX = 20
AFTER_TIMES_MAX = 2_000  # new runs of `after` jobs, which one log entry creates

# The count of `JobRepair` that each state of a time belongs to. The rest are "unfinished".
_COUNTED_AS = {
    **{state: state for state in ("failed", "cancelled", "succeeded", "unknown", "paused")},
    **dict.fromkeys(("skipped", "missed"), "skipped"),
    "handled": "succeeded",
}
_UNSUCCESSFUL = ("failed", "cancelled", "skipped")
_ENDED = ("succeeded", "handled", "failed", "cancelled")
TO_RUN = (*_UNSUCCESSFUL, "rerun", "restarted")


@dataclass(slots=True)
class Findings:
    """What the survey found for one job."""

    job: Job
    left_out: bool  # the caller may not run it
    counts: Counter[str] = field(default_factory=Counter)
    problems: list[TimeState] = field(default_factory=list)
    times: list[int] = field(default_factory=list)  # that run because of the repair, in order
    stale: list[int] = field(default_factory=list)  # those of `times` whose inputs are repaired
    runs: list[str] = field(default_factory=list)  # to retry, for a job without a schedule
    # Its times that have no run to retry, by the upstream job from which it inherited them.
    after_times: dict[str, list[int]] = field(default_factory=dict)
    earlier: list[int] = field(default_factory=list)  # that earlier repairs ran, in order
    lacking: set[int] = field(default_factory=set)  # times that have not succeeded
    unfinished: set[int] = field(default_factory=set)
    dismissed: set[int] = field(default_factory=set)  # they are neither lacking nor run
    rekeyed_count: int = 0  # times whose successful parts would run again in a new run


@dataclass(slots=True)
class Survey:
    """Call `make`, and then read the other attributes."""

    state: State
    period: Span
    now_ms: int
    sees: Callable[[str], bool]
    may_run: Callable[[str], bool]
    jobs: dict[str, Findings] = field(default_factory=dict)  # upstream first
    notes: dict[str, None] = field(default_factory=dict)
    in_progress: bool = False
    _spans: dict[str, Span] = field(default_factory=dict)  # the times that are examined in full
    _examined: int = 0

    @property
    def run_count(self) -> int:
        found = (each for each in self.jobs.values() if not each.left_out)
        return sum(each.counts[kind] for each in found for kind in TO_RUN)

    @property
    def is_complete(self) -> bool:
        return not any(each.lacking for each in self.jobs.values())

    def parts(self, first: Job) -> tuple[RerunJob, ...]:
        """The times to run, as a `Rerun` record lists them."""
        parts = {first.name: RerunJob.of(first.name, first.uid, [])}
        for name, each in self.jobs.items():
            if each.times and each.job.template.schedules:
                parts[name] = RerunJob.of(name, each.job.uid, each.times, each.stale)
        return tuple(parts.values())

    def after_times(self) -> tuple[tuple[str, str, tuple[int, ...]], ...]:
        """The times that get a new run, as `BeginRepair.after_times` lists them."""
        return tuple(
            (name, upstream, tuple(times))
            for name, each in self.jobs.items()
            for upstream, times in each.after_times.items()
        )

    def make(self, names: Sequence[str]) -> Iterator[None]:
        """Surveys the pipelines of these jobs. Raises TooLarge."""
        names = [name for name in names if not advice.is_withdrawn(self.state, name)] or names
        self._spans = dict.fromkeys(names, self.period)
        yield from self._widen_upstream(fixed=())
        yield from self._widen_downstream(names)
        yield from self._widen_upstream(fixed=names)
        earlier, judge = self._earlier_times(names[0]), Judge(self.state)
        reached = dict.fromkeys(self._spans)
        yield from self._reach(reached, self._below)
        for job in self._in_order(reached):
            times = yield from self._within_scope(job, earlier.get(job.name, set()))
            yield from self._examine(job, times, judge)
            if len(self.jobs) > JOBS_MAX:
                raise TooLarge(f"more than {JOBS_MAX} jobs; backfill or retry them separately")
        if self.run_count > RUNS_MAX:
            raise TooLarge(f"more than {RUNS_MAX} runs; repair a shorter period")
        if sum(len(times) for _, _, times in self.after_times()) > AFTER_TIMES_MAX:
            raise TooLarge(
                f"more than {AFTER_TIMES_MAX} new runs of `after` jobs; repair a shorter period"
            )

    def _above(self, job: Job) -> list[str]:
        return [*(need.job for need in job.template.needs), *_follows(job)]

    def _below(self, job: Job) -> list[str]:
        after = filter(None, map(self.state.job, self.state.dependants.get(job.name, ())))
        following = (each.name for each in after if job.name in _follows(each))
        return [*self.state.needed_by.get(job.name, ()), *following]

    def _reach(self, found: dict[str, None], step: Callable[[Job], list[str]]) -> Iterator[None]:
        """Adds the visible jobs that repeated steps lead to."""
        queue = list(found)
        for job in filter(None, map(self.state.job, queue)):
            for name in sorted(step(job)):
                if (
                    name not in found
                    and self.sees(name)
                    and not advice.is_withdrawn(self.state, name)
                ):
                    found[name] = None
                    queue.append(name)
            if len(found) > 100 * JOBS_MAX:
                raise TooLarge(f"more than {JOBS_MAX} jobs; backfill or retry them separately")
            yield

    def _in_order(self, names: dict[str, None]) -> list[Job]:
        jobs = {job.name: job for job in filter(None, map(self.state.job, names))}
        above = {name: [up for up in self._above(job) if up in jobs] for name, job in jobs.items()}
        try:
            return [jobs[name] for name in TopologicalSorter(above).static_order()]
        except CycleError:  # A job that was deleted and created again can close a cycle.
            return list(jobs.values())

    def _widen(self, name: str, span: Span | None) -> None:
        if span is not None:
            self._spans[name] = _hull(self._spans.get(name), span)

    def _widen_upstream(self, fixed: Sequence[str]) -> Iterator[None]:
        """Adds the times that the examined times need, except in the `fixed` jobs."""
        reached = dict.fromkeys(self._spans)
        yield from self._reach(reached, self._above)
        for job in reversed(self._in_order(reached)):
            if (span := self._spans.get(job.name)) is None:
                continue
            for name in _follows(job):
                if name in reached and name not in fixed:
                    self._widen(name, span)
            own = self._own_times(job, span)
            for need in job.template.needs:
                upstream = self.state.job(need.job)
                if own and upstream and need.job in reached and need.job not in fixed:
                    self._widen(need.job, graph.needed(self.state, job, need, upstream, own))
                yield

    def _widen_downstream(self, names: Sequence[str]) -> Iterator[None]:
        """Adds the period of each job below these that the caller may run, and what needs it."""
        reached = dict.fromkeys(names)
        yield from self._reach(reached, lambda job: list(filter(self.may_run, self._below(job))))
        below = dict.fromkeys(names, self.period)
        for job in self._in_order(reached):
            if job.name in names:
                continue
            span = self.period
            for name in _follows(job):
                span = _hull(below.get(name), span)
            for need in job.template.needs:
                span = _hull(self._needing(job, need, below.get(need.job)), span)
                yield
            below[job.name] = span
            self._widen(job.name, span)

    def _own_times(self, job: Job, span: Span) -> Span | None:
        """The first and last time of a job within a span, up to now."""
        first_ms = graph.following_ms(self.state, job, span.first_ms - 1)
        last_ms = graph.newest_ms(self.state, job, min(span.last_ms, self.now_ms))
        return Span(first_ms, last_ms) if first_ms and last_ms and first_ms <= last_ms else None

    def _needing(self, job: Job, need: Need, span: Span | None) -> Span | None:
        upstream = self.state.job(need.job)
        own = self._own_times(upstream, span) if upstream and span else None
        return graph.needing(self.state, job, need, upstream, own) if upstream and own else None

    def _earlier_times(self, name: str) -> dict[str, set[int]]:
        """The times that earlier repairs within this period ran, so that it reports on them too."""
        found: dict[str, set[int]] = {}
        for rerun in self.state.reruns.values():
            change = self.state.wide.get(rerun.id)
            if not rerun.is_repair or rerun.jobs[0].job != name or change is None:
                continue
            order = Order.read(change.subject)
            if self.period.first_ms <= order.from_ms and order.to_ms <= self.period.last_ms:
                for part in (part for part in rerun.jobs if self.sees(part.job)):
                    found.setdefault(part.job, set()).update(part.between(-1, self.now_ms))
        return found

    def _within_scope(self, job: Job, earlier: set[int]) -> Generator[None, None, set[int]]:
        """Returns those of a job's earlier times that belong to this survey's pipelines.

        An earlier repair may have named further jobs, as that of a namespace does.
        """
        full = self._spans.get(job.name)
        found = set()
        for time_ms in earlier:
            if _holds(full, time_ms) or self._needs_any(job, time_ms, lambda up: up.earlier):
                found.add(time_ms)
            yield
        return found

    def _examine(self, job: Job, earlier: set[int], judge: Judge) -> Iterator[None]:
        full, affected = self._spans.get(job.name), self._affected(job)
        span = _hull(affected, full) if full else affected
        if earlier:
            span = _hull(span, Span(min(earlier), max(earlier)))
        yield
        if span is None:
            return
        first_ms, last_ms = span.first_ms, min(span.last_ms, self.now_ms)
        # Read this first. A time that gets its run meanwhile then still counts as unfinished.
        queued = self._queued(job, first_ms, last_ms)
        states, found = JobStates(self.state, job), Findings(job, not self.may_run(job.name))
        found.earlier = sorted(earlier)
        yield from states.load(first_ms, last_ms)
        if full and not job.template.schedules:
            # A run can cover times of the period although its nominal time is outside.
            full = Span(
                0 if full.first_ms <= first_ms else full.first_ms,
                END_MS if last_ms <= full.last_ms else full.last_ms,
            )
            first_ms, last_ms = 0, END_MS
        awaited = self._awaited_failures(job, first_ms, last_ms)
        abandoned = stale_times(self.state, job, first_ms, last_ms)
        for shown in states.times(first_ms, last_ms):
            is_done = shown.state in ("succeeded", "handled")
            each = awaited.get(shown.time_ms, shown) if is_done else shown
            self._examined += 1
            if self._examined > TIMES_MAX:
                raise TooLarge(f"more than {TIMES_MAX} times to examine; repair a shorter period")
            yield
            if self._is_excluded(job, each) or each.time_ms in queued:
                continue
            is_stale = _holds(affected, each.time_ms) and self._is_stale(job, each)
            is_stale |= each.time_ms in abandoned and each.state in _ENDED
            if is_stale or _holds(full, each.time_ms) or each.time_ms in earlier:
                self._count(found, each, is_stale=is_stale, judge=judge)
        found.counts["unfinished"] += len(queued)
        found.lacking |= queued
        found.unfinished |= queued
        if not job.template.schedules:  # `after` starts it again whenever its upstream job runs
            above = (self.jobs[name] for name in _follows(job) if name in self.jobs)
            inherited = {ms for each in above for ms in each.times}
            found.counts["following"] = len(inherited - found.lacking)
            self._note_following(job, inherited & found.dismissed)
            found.times = sorted(inherited.union(found.times))
        if full or found.counts.total() or found.times:
            self.jobs[job.name] = found
            self._note_job(found, full)

    def _note_following(self, job: Job, dismissed: set[int]) -> None:
        if dismissed:  # Work may be repeated, so `NOTES_MAX` must not hide this.
            self.notes[advice.for_dismissed_followers(job.name, len(dismissed))] = None

    def _affected(self, job: Job) -> Span | None:
        """A span that holds each time of a job that needs a repaired time."""
        span = None
        for need in job.template.needs:
            if (up := self.jobs.get(need.job)) is not None and up.times:
                repaired = Span(up.times[0], up.times[-1])
                needing = graph.needing(self.state, job, need, up.job, repaired)
                span = _hull(span, needing) if needing else span
        for name in _follows(job):
            if (up := self.jobs.get(name)) is not None and up.times:
                span = _hull(span, Span(up.times[0], up.times[-1]))
        return span

    def _is_excluded(self, job: Job, each: TimeState) -> bool:
        """A cancelled time that the calendars now exclude had a run only by an earlier version."""
        if each.state == "cancelled" and job.template.schedules:
            return exclusions.is_excluded(self.state, job.template, each.time_ms)
        return each.state == "excluded"

    def _is_stale(self, job: Job, each: TimeState) -> bool:
        """Whether a time needs one that the repair runs, or was started by one through `after`."""
        if not job.template.schedules:
            times = up.times if (up := self.jobs.get(each.upstream)) else []
            return (at := bisect_right(times, each.time_ms)) > 0 and times[at - 1] == each.time_ms
        return self._needs_any(job, each.time_ms, lambda up: up.times)

    def _needs_any(self, job: Job, own_ms: int, times_of: Callable[[Findings], list[int]]) -> bool:
        """Whether a job's time needs one of the sorted times that `times_of` selects upstream."""
        if not job.template.needs or not graph.is_current(self.state, job):
            return False
        before_ms = windows.previous_ms(self.state, job, own_ms)
        for need in job.template.needs:
            if (up := self.jobs.get(need.job)) is None:
                continue
            after_ms, until_ms = windows.window(job.template, need, before_ms, own_ms)
            times = times_of(up)
            if at := bisect_right(times, until_ms):
                time_ms = times[at - 1]
                if time_ms > after_ms or time_ms == graph.newest_ms(self.state, up.job, until_ms):
                    return True
        return False

    def _queued(self, job: Job, first_ms: int, last_ms: int) -> set[int]:
        """The times for which an active repair or backfill has yet to create a run."""
        state, found = self.state, set[int]()
        for change in state.wide_active.values():
            for part in reruns.remaining(state, change.id):
                if part.job != job.name or not (times := part.queued(first_ms - 1, last_ms)):
                    continue
                found.update(times)
                if state.reruns[change.id].is_repair:
                    has_room = reruns.room(state, job.name, times[0], 1) > 0
                else:
                    busy = list(reruns.unfinished(state, change.id, job.name))
                    has_room = len(busy) < Order.read(change.subject).at_once
                self.in_progress |= has_room and not holds.is_holding(state, job.name)
        return found

    def _awaited_failures(self, job: Job, first_ms: int, last_ms: int) -> dict[int, TimeState]:
        """The unsuccessful times of backfills whose downstream runs still wait.

        Those runs need the backfill's own result, even where the time also has a success.
        """
        found = {}
        for rerun in self.state.reruns.values() if job.name in self.state.needed_by else ():
            part = None if rerun.is_repair else rerun.of_job(job.name)
            if part and part.uid == job.uid and reruns.downstream_runs(self.state, rerun.id):
                for time_ms, result in part.between(first_ms - 1, last_ms).items():
                    if result in (RunState.FAILED, RunState.CANCELLED):
                        found[time_ms] = TimeState(time_ms, result.name.lower())
        return found

    def _count(self, found: Findings, each: TimeState, *, is_stale: bool, judge: Judge) -> None:
        kind, job = _COUNTED_AS.get(each.state, "unfinished"), found.job
        run = each.run and self.state.runs.get(each.run.name)
        is_scheduled = bool(job.template.schedules)
        if not is_scheduled:
            if each.upstream not in _follows(job):
                return
            if is_stale and kind == "unknown":
                kind = "rerun"
            up = self.jobs.get(each.upstream)
            if not is_stale and up and each.time_ms in up.unfinished:
                kind, run = "unfinished", None  # That job's run will start it again.
        if kind in _UNSUCCESSFUL and is_dismissed(self.state, job, each):
            found.counts["dismissed"] += 1
            found.dismissed.add(each.time_ms)
            return
        if kind == "succeeded" and is_stale:
            kind = "rerun"
        elif kind == "unfinished":
            self._follow(each, run, judge)
            if run is not None and (is_stale or self._is_outdated(run)):
                kind = "restarted" if is_scheduled and run.name in self.state.waiting else "rerun"
        found.counts[kind] += 1
        if kind != "succeeded":
            found.lacking.add(each.time_ms)
        if kind == "unfinished":
            found.unfinished.add(each.time_ms)
        if kind in ("unknown", *_UNSUCCESSFUL):
            kinds = ("unknown",) if kind == "unknown" else _UNSUCCESSFUL
            if sum(found.counts[one] for one in kinds) <= PROBLEMS_MAX:
                found.problems.append(each)
        if kind in TO_RUN and not found.left_out:
            found.times.append(each.time_ms)
            found.rekeyed_count += self._repeats_parts(job, each, run, is_stale=is_stale)
            if kind in _UNSUCCESSFUL and not is_stale:
                self._warn_if_outdated(job, each, run)
            if is_stale:
                found.stale.append(each.time_ms)
            elif not is_scheduled:
                self._run_after_again(found, each, run)

    def _warn_if_outdated(self, job: Job, each: TimeState, run: Run | None) -> None:
        if len(self.notes) >= NOTES_MAX:
            return
        entry = undone.entry_at(self.state, job.name, each.time_ms, each.upstream)
        for warning in advice.repair_warnings(self.state, job, run, entry, keeps_list=True):
            self._note(warning)

    def _repeats_parts(self, job: Job, each: TimeState, run: Run | None, *, is_stale: bool) -> bool:
        """Whether a time gets a new run, although some of its parts may have succeeded."""
        spec = (run or job).template
        if spec.fan_out is None or spec.is_each_host:
            return False
        entry = undone.entry_at(self.state, job.name, each.time_ms, each.upstream)
        if entry and not is_stale and recreating.can_finish(self.state, job, entry):
            return False
        if run is None or run.stage.is_handled:
            return each.state in (*_ENDED, "unknown")
        family = run.stage.family
        if family is None or not (family.succeeded or run.state is RunState.LEASED):
            return False
        return is_stale or (run.end_index > 0 and not repairs.can_retry(self.state, run.name))

    def _run_after_again(self, found: Findings, each: TimeState, run: Run | None) -> None:
        """Plans the retry of an `after` job's run, or a new run if it cannot be retried."""
        if (
            run is not None
            and run.stage.extra is not Extra.AGED_INPUT
            and not offboarding.is_apart(self.state, run)
            and params.cannot_change_definition(self.state, run) is None
        ):
            found.runs.append(run.name)
        elif after_results.of(self.state, found.job.name, each.upstream).at(each.time_ms):
            found.after_times.setdefault(each.upstream, []).append(each.time_ms)

    def _is_outdated(self, run: Run) -> bool:
        """Whether a waiting run has an old definition, and can take the current one."""
        state = self.state
        job = state.job(run.job)
        return (
            job is not None
            and run.name in state.waiting
            and not same_execution(state.spec_of(run), job.spec)
            and params.cannot_change_definition(state, run) is None
        )

    def _follow(self, each: TimeState, run: Run | None, judge: Judge) -> None:
        """Finds out whether an unfinished time can go on, and otherwise notes why not."""
        state = self.state
        if run is None:
            self.in_progress |= each.state not in _COUNTED_AS
        elif run.state is not RunState.PENDING or not run.awaits_needs or not state.job(run.job):
            is_held = holds.is_held(state, run) and holds.has_waiting_work(state, run)
            self.in_progress |= not is_held or run.state is RunState.SUCCEEDED
        elif not (unmet := [gap for answer in judge.of_run(run) for gap in answer.gaps]):
            self.in_progress = True
        else:
            for gap in unmet:
                if (up := self.jobs.get(gap.job)) is None or gap.time_ms not in up.lacking:
                    self._note(
                        f"{run.job} waits for a time outside this repair: {judge.describe(gap)}"
                    )

    def _note_job(self, found: Findings, full: Span | None) -> None:
        name, counts = found.job.name, found.counts
        job = self.state.job(name) or found.job
        if count := found.rekeyed_count:
            warning = (
                f"{name} needs a new run for {count} of its times, so a repair runs any parts that "
                "succeeded there again, with new idempotency keys"
            )
            self.notes[warning] = None  # Work may be repeated, so `NOTES_MAX` must not hide this.
        if found.left_out and any(counts[kind] for kind in TO_RUN):
            self._note(f"{name} is left out, because you are not its operator")
        if holds.is_holding(self.state, name) and found.lacking:
            self._note(f"{name} is held, so its runs cannot start; run: tocsin job resume {name}")
        elif counts["paused"]:
            self._note(
                f"{name} is paused, so its times since then have not fired; "
                f"run: tocsin job resume {name}, and then repair it again"
            )
        if counts["unknown"]:
            which = "" if job.template.schedules else " of the scheduled job above it"
            self._note(
                f"{name} has times whose result is no longer known, which a repair never runs; "
                f"tocsin job backfill --again{which} runs them"
            )
        if full:
            gap = gaps.report(self.state, job, *full)
            counts["gap"] = gap.time_count
            for note in gap.notes:
                self.notes[f"{name}: {note}"] = None  # Other notes must not displace these.
        if full and not counts.total() and job.template.schedules:
            first_ms = graph.following_ms(self.state, job, full.first_ms - 1)
            if first_ms is not None and first_ms <= min(full.last_ms, job.anchor_time_ms):
                self._note(
                    f"{name} was created after its times in this period; "
                    "tocsin job backfill --again runs them"
                )

    def _note(self, text: str) -> None:
        if len(self.notes) < NOTES_MAX:
            self.notes[text] = None


def is_dismissed(state: State, job: Job, each: TimeState) -> bool:
    """Whether a person has written off a time that did not succeed."""
    if each.state in ("skipped", "missed"):
        return state.job(job.name) is not None and written_off.has_time(state, job, each.time_ms)
    return written_off.has_result(state, job.name, each.time_ms, each.upstream)


def _follows(job: Job) -> list[str]:
    """The jobs whose times a job without a schedule inherits. `after: failure` does not count."""
    after = () if job.template.schedules else job.template.after
    return [each.job for each in after if each.condition is not Condition.FAILURE]


def _hull(one: Span | None, other: Span) -> Span:
    one = one or other
    return Span(min(one.first_ms, other.first_ms), max(one.last_ms, other.last_ms))


def _holds(span: Span | None, time_ms: int) -> bool:
    return span is not None and span.first_ms <= time_ms <= span.last_ms
