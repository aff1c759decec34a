"""Decides what `job repair` does about each row of a job's undone work.

A period narrows the rows to its times, and adds those of planning/unlisted.py. The same rules then
decide about every row, so neither form repeats a success or changes an idempotency key.

The plan and the progress of a repair are the same survey, made before and after it begins.
Generators yield between small steps, and the state may change during each pause.
"""

import enum
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, field, replace
from heapq import merge
from typing import NamedTuple

from msgspec import structs

from tocsin import _advice
from tocsin_node.core.command import CountedTimes
from tocsin_node.core.model import Cause, Job, Overlap, Period, Run, RunState
from tocsin_node.core.model.periods import span
from tocsin_node.core.rerun import RestOfRepair
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.by_request import failed_parts, finishing, recreating, relisting
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.kernel import checks
from tocsin_node.core.rules.pipelines import repairs, reruns
from tocsin_node.core.rules.policies import exclusion
from tocsin_node.core.rules.undone_work import written_off
from tocsin_node.core.rules.undone_work.undone import is_latest_only
from tocsin_node.core.store import places
from tocsin_node.core.store.lines import Place, place_of
from tocsin_node.core.store.results import last_result
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind
from tocsin_node.leader.blocked.stuck import Stuck, StuckRuns, Why
from tocsin_node.planning import advice, long_repairs, undone
from tocsin_node.planning.downstream import RUNS_MAX
from tocsin_node.planning.graph import Span
from tocsin_node.planning.overtaken import Overtaken
from tocsin_node.planning.undone import Row
from tocsin_node.planning.undone_times import Found, UndoneTimes
from tocsin_node.service.access import hidden_work
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.jobs._repair_obstacles import Obstacles, Taken

_TOO_MANY = f"one repair starts at most {RUNS_MAX:,} runs; repeat it when those have ended"
_OWN_TIME_DONE = (
    "another run has done its own time, so a retry would repeat that; backfill the other times "
    "that it covered with --again"
)
_AFTER_SIBLINGS = (
    "the run's other parts must end before these can be retried; repeat the repair then"
)
_AFTER_BACKFILL = "earlier times must be backfilled first; repeat the repair when those have ended"


class Action(enum.StrEnum):
    RESTART = "restart"
    RETRY = "retry"
    RELIST = "relist"
    BACKFILL = "backfill"
    WAIT = "wait"
    REFUSE = "refuse"
    LEAVE = "leave"


@dataclass(frozen=True, slots=True)
class Step:
    row: Row
    action: Action
    reason: str = ""  # if it differs from the row's
    run_count: int = 0
    stop_count: int = 0
    is_moving: bool = False  # the work runs, or can start without further action
    warnings: tuple[str, ...] = ()


@dataclass(slots=True)
class JobWork:
    """What the commands of a repair must do for one job."""

    job: Job
    stuck: list[tuple[str, int]] = field(default_factory=list)
    runs: list[str] = field(default_factory=list)
    in_order: list[Place] = field(default_factory=list)  # like `runs`, and not counted in `size`
    unlisted: set[str] = field(default_factory=set)  # those of both that may have no entry
    relisted: list[str] = field(default_factory=list)
    times: list[int] = field(default_factory=list)  # its own, which have no run to retry
    upstream: str = ""
    after_times: list[int] = field(default_factory=list)  # inherited from `upstream`, in a gap
    counted: list[CountedTimes] = field(default_factory=list)
    rest: RestOfRepair | None = None  # what the leader plans once all of `times` have runs

    @property
    def size(self) -> int:
        run_count = len(self.stuck) + len(self.runs) + len(self.relisted)
        return run_count + len(self.times) + len(self.after_times)


class Options(NamedTuple):
    gap: bool = False  # run the times at which the job was deleted
    relist: bool = False  # make each run list its parts again
    part: str = ""  # of the named run, the only one to restart before it is stuck
    period: Span | None = None  # take only the work for these nominal times


class JobPlanner:
    """Plans the repair of one job. `work` is complete once `steps` has ended.

    Args:
        room: how many more runs the repair may start.
        taken: the work of the repair's earlier steps.
    """

    def __init__(
        self,
        state: State,
        job: Job,
        caller: Caller,
        stuck: StuckRuns,
        *,
        room: int,
        options: Options,
        taken: Taken,
    ) -> None:
        self._state, self._job, self._caller = state, job, caller
        self._room = room
        self._why_full = _TOO_MANY
        self._gap, self._relist, self._part, self._period = options
        self._busy = finishing.Busy(state, job)
        self._continuing = long_repairs.of_job(state, job)
        self._times = UndoneTimes(state, job)
        self._obstacles = Obstacles(state, job, caller, taken, has_period=self._period is not None)
        self._overtaken = Overtaken(state, job)
        self._is_catching_up = stuck.is_catching_up
        self._removed = stuck.removed
        self._stuck: dict[str, list[Stuck]] = {}
        for each in stuck.of(job):
            if written_off.has_run(state, state.runs.get(each.whole, each.run)):
                continue
            if not is_in(self._period, state.runs.get(each.whole, each.run).origin.period):
                continue
            if not (caller.is_hidden(state, each.run) or self._removed.has(job, each.whole)):
                self._stuck.setdefault(each.whole, []).append(each)
        self.work = JobWork(job)
        self.hidden_count = 0  # of the work that needs attention, and that the caller may not see

    def steps(self, only: set[str] | None, unlisted: Sequence[Row]) -> Iterator[Step | None]:
        """Yields a step for each row, or for those of the runs in `only`.

        Args:
            unlisted: the further rows of the period, oldest first.
        """
        for step in self._decided(only, unlisted):
            if step is None or not step.run_count:
                yield step
            else:
                yield (yield from self._with_cautions(step))

    def _with_cautions(self, step: Step) -> Generator[None, None, Step]:
        """Adds what a person should know about work that the repair starts."""
        if step.action is Action.BACKFILL and step.row.period is not None:
            out_of_order = yield from self._overtaken.of_backfill(step.row.period.from_ms)
            step = replace(step, warnings=(*out_of_order, *step.warnings))
        if why := self._obstacles.of_planned(step.row):
            return replace(step, reason=f"{_advice.THEN_WAITS}: {why}")
        return step

    def _decided(self, only: set[str] | None, unlisted: Sequence[Row]) -> Iterator[Step | None]:
        other_stuck, without_row = dict(self._stuck), set(only or ())
        for row in self._failing_rows(only):
            if self._part in ("", *row.parts):
                without_row.discard(row.run)  # Naming it does not mean that its other parts hang.
            yield self._of_failing(row)
        for row in self._rows(unlisted):
            if not self._is_wanted(row):
                yield None
                continue
            run = self._state.runs.get(row.run)
            is_hidden = hidden_work.is_hidden(self._state, row, self._caller)
            if is_hidden and self._period is not None:
                yield (yield from self._of_hidden(row))
                continue
            self.hidden_count += row.weight if is_hidden and not row.quiet else 0
            if is_hidden or (only is not None and row.run not in only):
                yield None
                continue
            is_named_earlier = row.is_earlier and only is not None
            if is_named_earlier and self._relist and relisting.has_list(self._job, run, None):
                continue  # It lists again like a run without a row.
            without_row.discard(row.run)
            stuck = other_stuck.pop(row.run, [])
            if only is not None and self._part and not stuck:
                stuck = self._hanging(row.run)
            if any(each.can_restart for each in stuck):
                yield self._of_stuck(stuck)
            elif only is None and _needs_decision(row):
                yield Step(row, Action.LEAVE, str(advice.for_row(self._state, row)))
            else:
                yield (yield from self._of_row(row))
        for whole, stuck in other_stuck.items():
            if only is None:
                yield self._of_stuck(stuck)
            elif whole in only:
                is_blamed = any(each.can_restart for each in stuck)
                yield self._of_stuck(stuck if is_blamed else self._hanging(whole) or stuck)
        for name in sorted(set(only or ()).difference(self._stuck)):
            if self._relist and name in without_row:
                yield self._of_counted_retry(name) or self._of_unlisted(name)
            elif name in without_row:
                yield self._of_counted_retry(name) or self._of_unfinished(name)
            else:
                yield self._of_counted_retry(name)

    def _of_hidden(self, row: Row) -> Generator[None, None, Step | None]:
        """A period has a step for every time without a success, even if its row is hidden."""
        if hidden_work.are_skipped_times(row):
            return (yield from self._of_row(row))
        return Step(hidden_work.times_of(row), Action.REFUSE, hidden_work.REFUSAL)

    def _rows(self, unlisted: Sequence[Row]) -> Iterator[Row]:
        listed = undone.rows(self._state, self._job)
        # The runs of an `in_order` job must be planned in the order of their times.
        for row in merge(listed, unlisted, key=_first_ms):
            if not self._removed.has(self._job, row.run):
                yield row
        yield from self._removed.rows(self._job)

    def _failing_rows(self, only: set[str] | None) -> Iterator[Row]:
        for row in undone.failing_rows(self._state, self._job):
            if is_in(self._period, row.period) and (only is None or row.run in only):
                yield row

    def _of_failing(self, row: Row) -> Step | None:
        """The step for the failed parts of a run that continues."""
        state, parent = self._state, self._state.runs.get(row.run)
        if parent is None or not failed_parts.is_failing(parent):
            return None  # It has ended during a pause of this plan, and may have an entry now.
        if self._relist and relisting.has_list(self._job, parent, None):
            return Step(row, Action.REFUSE, advice.STILL_LISTED)
        if advice.is_withdrawn(state, self._job.name):
            return Step(row, Action.REFUSE, str(advice.for_removed_run(row.job)))
        parts = list(failed_parts.stored(state, parent))
        if len(parts) < row.part_count or not failed_parts.can_retry_early(state, parent):
            return Step(row, Action.REFUSE, _AFTER_SIBLINGS)
        if why := advice.why_outdated(state, self._job, parent, None):
            return Step(row, Action.REFUSE, why)
        self.work.stuck += ((part.name, part.hand_retry_count) for part in parts)
        warnings = advice.repair_warnings(state, self._job, parent, None, keeps_list=True)
        return Step(row, Action.RETRY, run_count=1, warnings=tuple(warnings))

    def _is_wanted(self, row: Row) -> bool:
        if self._period is None:
            return True
        if not row.is_unlisted:  # A failure from before the list existed has an unlisted row too.
            return is_in(self._period, row.period) and not row.is_earlier
        run = self._state.runs.get(row.run)
        if run is None or checks.ended(run) or run.hand_retry_count or run.is_rerun:
            return True
        obstacle = self._obstacles.of_run(run)
        return obstacle is not None and not obstacle.is_taken

    def _within(self, row: Row) -> Span | None:
        """The times of a row to which its advice must keep; None without a period."""
        if self._period is None or row.period is None:
            return None
        first_ms = max(self._period.first_ms, row.period.from_ms)
        return Span(first_ms, min(self._period.last_ms, row.period.to_ms))

    def _of_unfinished(self, name: str) -> Step | None:
        """The step for a named run that is neither listed nor stuck."""
        if hanging := self._hanging(name):
            return self._of_stuck(hanging)
        run = self._state.runs.get(name)
        if run is None or checks.ended(run) or self._caller.is_hidden(self._state, run):
            return None
        if run.cancel_requested or not (run.hand_retry_count or run.stage.is_restarting):
            return None
        row = Row(run.job, Kind.STUCK, run.create_time_ms, period=run.origin.period, run=name)
        return self._waiting(row, run)

    def _hanging(self, name: str) -> list[Stuck]:
        """The running attempts of a named run, which a person judges to hang.

        An attempt of a repair is left out, so that repeating the request stops nothing.
        """
        state, whole = self._state, self._state.runs.get(name)
        if whole is None or whole.cancel_requested or self._caller.is_hidden(state, whole):
            return []
        parts = map(state.runs.__getitem__, sorted(state.families.children.get(name, ())))
        return [
            Stuck(run, run.lease.grant_time_ms, Why.RUNNING)
            for run in (whole, *parts)
            if run.lease is not None and not (run.hand_retry_count or run.stage.must_stop)
            if self._part in ("", run.part_name)
        ]

    def _of_unlisted(self, name: str) -> Step | None:
        """The step for a named run to list again. A cancelled triggered run has no row."""
        run = self._state.runs.get(name)
        if run is None or run.state is RunState.SUCCEEDED or not run.template.is_listed:
            return None
        if self._caller.is_hidden(self._state, run):
            return None
        row = Row(run.job, Kind.CANCELLED, run.create_time_ms, run.reason, run.origin.period, name)
        if run.hand_retry_count and not checks.ended(run):
            return self._waiting(row, run)
        if not relisting.has_list(self._job, run, None):
            return None
        if not checks.ended(run):
            return Step(row, Action.REFUSE, advice.STILL_LISTED)
        if advice.is_withdrawn(self._state, self._job.name):
            return Step(row, Action.REFUSE, str(advice.for_removed_run(row.job)))
        return self._of_run(row)

    def _of_counted_retry(self, name: str) -> Step | None:
        """The step for a named run that has no row of its own, because the list only counts it."""
        run = self._state.runs.get(name)
        if run is None or run.job != self._job.name or checks.ended(run):
            return None
        if not failed_runs.is_retried(self._state, run) or self._caller.is_hidden(self._state, run):
            return None
        return self._waiting(Row(run.job, Kind.FAILED, run.create_time_ms, run=name), run)

    def _of_stuck(self, stuck: list[Stuck]) -> Step:
        """The step for one run. `stuck` has the run itself, or some of its parts."""
        loud = [each for each in stuck if each.can_restart]
        row = _stuck_row(self._job, loud or stuck)
        if all(each.is_quiet for each in stuck):
            is_moving = stuck[0].why is Why.MOVING
            why = "its progress still rises" if is_moving else "its retry policy has attempts left"
            return Step(row, Action.LEAVE, why)
        if not loud:
            if self._is_catching_up(stuck[0].run):
                return Step(row, Action.WAIT, "it had to wait, and needs no repair", is_moving=True)
            return Step(row, Action.REFUSE, str(advice.for_waiting(self._state, stuck[0].run)))
        runs = [each.run for each in loud if not each.run.stage.must_stop]
        if not runs:
            return Step(row, Action.WAIT, "its attempt is being stopped", is_moving=True)
        whole = self._state.runs.get(row.run)
        if self._relist and relisting.has_list(self._job, whole, None):
            return Step(row, Action.REFUSE, advice.STILL_LISTED)
        self.work.stuck += ((run.name, run.hand_retry_count) for run in runs)
        stop_count = sum(run.lease is not None for run in runs)
        warnings = advice.repair_warnings(self._state, self._job, whole, None, keeps_list=True)
        return Step(row, Action.RESTART, run_count=1, stop_count=stop_count, warnings=(*warnings,))

    def _of_row(self, row: Row) -> Generator[None, None, Step | None]:
        if row.is_earlier:
            why = f"it is from before the upgrade to 0.9.0; {advice.for_row(self._state, row)}"
            return Step(row, Action.LEAVE, why)
        if row.kind is Kind.HELD and self._can_release(row):
            self.work.runs.append(row.run)
            return Step(row, Action.RETRY, run_count=1)
        if row.kind in (Kind.REMOVED, Kind.HELD) or (row.is_unlisted and row.fix):
            return Step(row, Action.LEAVE if row.quiet else Action.REFUSE, str(row.fix))
        if row.kind is Kind.RETRIED:
            return self._waiting(row, self._first_counted_retry())
        if row.kind in (Kind.OLDER, Kind.DROPPED):
            return Step(row, Action.REFUSE, advice.OLDER if row.entry else advice.DROPPED)
        if advice.is_withdrawn(self._state, self._job.name):
            action = Action.LEAVE if row.is_unlisted else Action.REFUSE
            return Step(row, action, str(advice.for_removed_run(row.job, self._within(row))))
        if row.times and row.kind is Kind.GAP and not self._gap:
            return Step(row, Action.REFUSE, str(advice.for_gap(row.job, (), (), self._within(row))))
        if row.times:
            return self._of_unlisted_times(row)
        if row.entry is not None and not row.run:
            return (yield from self._of_times(row, row.entry))
        if row.kind is Kind.GAP and not (self._gap or row.is_running):
            return Step(
                row, Action.REFUSE, str(advice.for_row(self._state, row, self._within(row)))
            )
        step = self._of_run(row)
        if step.action is not Action.RETRY:
            return step
        out_of_order = yield from self._overtaken.warnings(row.run)
        return replace(step, warnings=(*out_of_order, *step.warnings))

    def _can_release(self, row: Row) -> bool:
        run = self._state.runs.get(row.run)
        return run is not None and finishing.can_release(self._state, run)

    def _first_counted_retry(self) -> Run | None:
        retries = self._state.failed_runs.retries.get(self._job.name)
        return self._state.runs[next(iter(retries.by_run))] if retries else None

    def _of_run(self, row: Row) -> Step:
        run, entry = self._state.runs.get(row.run), row.entry
        if run is not None and not checks.ended(run):
            return self._waiting(row, run)
        if entry is not None and entry.period is not None and self._busy.has_entry(entry):
            other = self._busy.run_at(entry.period.nominal_time_ms, entry.upstream_job)
            return self._waiting(row, other)
        if entry is not None and entry.period and not entry.has(entry.period.nominal_time_ms):
            return Step(row, Action.REFUSE, _OWN_TIME_DONE)
        if row.is_unlisted and run is not None and self._has_own_time_succeeded(run):
            return Step(row, Action.REFUSE, _OWN_TIME_DONE)
        return self._of_ended(row, run, entry)

    def _has_own_time_succeeded(self, run: Run) -> bool:
        time_ms = run.nominal_time_ms
        if time_ms is None or self._state.job(run.job) is None:
            return False
        return last_result(self._state, self._job, time_ms) is RunState.SUCCEEDED

    def _of_ended(self, row: Row, run: Run | None, entry: Entry | None) -> Step:
        state, job = self._state, self._job
        if why := advice.why_outdated(state, job, run, entry):
            return Step(row, Action.REFUSE, why)
        relists = self._relist and relisting.has_list(job, run, entry)
        if relists and not relisting.is_possible(run, entry):
            return Step(row, Action.REFUSE, advice.NAMES_GONE)
        if relists and entry is not None:
            entry = relisting.without_parts(entry)
        reason = finishing.refusal(state, job, run, entry)
        if reason is Reason.RUN_LAPSED and row.period is not None:
            return self._of_lapsed(row, row.period.nominal_time_ms)
        if reason is not None:
            return Step(row, Action.REFUSE, advice.why_refused(reason))
        is_ordered = job.template.overlap is Overlap.IN_ORDER
        if is_ordered and self.work.times and self._cannot_wait_for_turn(row, run):
            self._room, self._why_full = 0, _AFTER_BACKFILL
        # With a period, earlier times may have been refused, so `in_order` runs need room too.
        needs_room = not is_ordered or self._period is not None or self._why_full == _AFTER_BACKFILL
        if needs_room and self.work.size >= self._room:
            return Step(row, Action.REFUSE, self._why_full)
        if row.is_unlisted or self._may_leave_list(row, run):
            self.work.unlisted.add(row.run)
        warnings = tuple(advice.repair_warnings(state, job, run, entry, keeps_list=not relists))
        if not relists and (time_ms := self._time_awaited_by_backfill(entry)):
            self._add_time(time_ms)
            return Step(row, Action.RETRY, run_count=1, warnings=warnings)
        if is_ordered and not relists:
            self._add_in_order(run, entry)
            return Step(row, Action.RETRY, run_count=1, warnings=warnings)
        if not relists:
            self.work.runs.append(row.run)
            return Step(row, Action.RETRY, run_count=1, warnings=warnings)
        self.work.relisted.append(row.run)
        unlisted = row._replace(parts=(), part_count=0)
        return Step(unlisted, Action.RELIST, run_count=1, warnings=warnings)

    def _cannot_wait_for_turn(self, row: Row, run: Run | None) -> bool:
        """Whether a run could not be finished with its keys as one of `work.times`.

        An unlisted one may be evicted before its turn, and `BeginRepair` does not retry a stored
        run from before an offboarding.
        """
        if row.is_unlisted:
            return True
        if run is None or recreating.is_needed(run):
            return False
        return offboarding.is_apart(self._state, run)

    def _may_leave_list(self, row: Row, run: Run | None) -> bool:
        """Whether a later result could unlist a run of the period before its retry is applied."""
        if self._period is None or row.kind is not Kind.FAILED or recreating.is_needed(run):
            return False
        return is_latest_only(self._state, self._job)

    def _time_awaited_by_backfill(self, entry: Entry | None) -> int | None:
        """The time of an evicted run, if the record of a `backfill --downstream` has its failure.

        That backfill's downstream runs wait for the result in the record. A rebuilt run updates it
        only if it belongs to a repair's own record, so it must be started as one of `work.times`.
        """
        state, job = self._state, self._job
        if entry is None or entry.period is None or entry.cause is not Cause.BACKFILL:
            return None
        time_ms = entry.period.nominal_time_ms
        if not recreating.can_finish(state, job, entry):
            return None
        if repairs.is_skipped(state, job.name, time_ms):
            return None  # As one of `work.times`, it would get the plain name, and other keys.
        for backfill in state.reruns.values():
            part = None if backfill.is_repair else backfill.of_job(job.name)
            result = part.between(time_ms - 1, time_ms).get(time_ms) if part else None
            if result in (RunState.FAILED, RunState.CANCELLED):
                return time_ms
        return None

    def _add_in_order(self, run: Run | None, entry: Entry | None) -> None:
        if entry is not None and recreating.is_needed(run):
            run = recreating.pending(self._state, self._job, entry)
        assert run is not None, "a row without an entry is a stored run"
        time_ms = run.nominal_time_ms
        if time_ms and self.work.times and places.are_kept(self._state, self._job.template):
            self._add_time(time_ms)  # Earlier times get their runs gradually, so it must too.
        else:
            self.work.in_order.append(place_of(run))

    def _add_time(self, time_ms: int) -> None:
        """Adds the time of a row that has a run."""
        if (rest := self.work.rest) is None:
            self.work.times.append(time_ms)
        else:
            to_ms = max(rest.to_ms, time_ms)
            self.work.rest = structs.replace(rest, to_ms=to_ms, times=(*rest.times, time_ms))

    def _of_unlisted_times(self, row: Row) -> Step:
        """The step for skipped times that have no entry."""
        if row.is_running:
            return self._waiting(row, None)
        if (refused := reruns.params_refusal(self._state, row.job)) is not None:
            return Step(row, Action.REFUSE, refused.message)
        times = row.times[: max(0, self._room - self.work.size)]
        if not times:
            return Step(row, Action.REFUSE, self._why_full)
        self.work.times += times
        return Step(_narrowed(row, times), Action.BACKFILL, run_count=len(times))

    def _of_times(self, row: Row, entry: Entry) -> Generator[None, None, Step | None]:
        """The step for skipped times, or for a gap. None if the period has none of them."""
        if any(long_repairs.includes(rest, entry) for rest in self._continuing):
            return self._waiting(row, None)
        rest = self.work.rest
        if rest and entry.period and long_repairs.takes_kind(rest, entry):
            self.work.rest = structs.replace(rest, to_ms=max(rest.to_ms, entry.period.to_ms))
            return Step(row, Action.BACKFILL, run_count=row.count)
        found = yield from self._times.of(entry)
        if self._period is not None:
            found, owed = found.within(entry, self._period)
            if owed == []:
                return None
            row = _narrowed(row, owed) if owed else row
        busy, wanted = list[int](), list[int]()
        for time_ms in found.times:
            (busy if self._busy.has(time_ms, found.upstream) else wanted).append(time_ms)
            yield
        if busy and not (wanted and (self._gap or entry.kind is not Kind.GAP)):
            return self._waiting(row, self._busy.run_at(busy[0], found.upstream))
        if found.upstream_is_busy and not wanted:
            return Step(row, Action.WAIT, f"it follows {found.upstream}", is_moving=True)
        if entry.kind is Kind.GAP and not self._gap:
            return Step(
                row, Action.REFUSE, str(advice.for_row(self._state, row, self._within(row)))
            )
        if not wanted:
            return Step(row, Action.REFUSE, found.problem)
        return self._backfill(row, entry, found, wanted)

    def _backfill(self, row: Row, entry: Entry, found: Found, wanted: list[int]) -> Step:
        if (refused := reruns.params_refusal(self._state, row.job)) is not None:
            return Step(row, Action.REFUSE, refused.message)
        work = self.work
        # The leader continues a repair from the list alone, which lacks some times of a period.
        can_continue = not found.upstream and self._period is None
        # A repair that continues needs one time to begin with.
        times = wanted[: max(1 if can_continue else 0, self._room - work.size)]
        if not times:
            return Step(row, Action.REFUSE, self._why_full)
        if found.upstream:
            work.upstream = found.upstream
            work.after_times += times
        else:
            work.times += times
        if not entry.is_exact:
            work.counted += long_repairs.counted(found.all_times, set(times))
        if can_continue and entry.period and len(times) < len(wanted):
            work.rest = RestOfRepair(times[-1], entry.period.to_ms, with_gaps=self._gap)
            return Step(row, Action.BACKFILL, run_count=len(wanted))
        return Step(row, Action.BACKFILL, run_count=len(times))

    def _of_lapsed(self, row: Row, time_ms: int) -> Step:
        if (refused := reruns.params_refusal(self._state, row.job)) is not None:
            return Step(row, Action.REFUSE, refused.message)
        if row.is_unlisted and not repairs.is_skipped(self._state, row.job, time_ms):
            return Step(row, Action.REFUSE, str(advice.for_evicted_times(self._job)))
        self._add_time(time_ms)
        return Step(row, Action.BACKFILL, run_count=1)

    def _waiting(self, row: Row, run: Run | None) -> Step:
        """The step for work that has an unfinished run, or that a repair will give one (None)."""
        if (obstacle := self._obstacles.of_run(run)) is not None:
            return Step(row, Action.WAIT, obstacle.why)
        other = self._run_ahead(run) or self._part_ahead(run)
        why = "it has not finished" if other is None else _advice.waits_for(other.name)
        return Step(row, Action.WAIT, why, is_moving=True)

    def _part_ahead(self, run: Run | None) -> Run | None:
        """The longest-running part of `run`, once only parts that no repair has started remain."""
        if run is None or (family := run.stage.family) is None:
            return None
        hanging = self._hanging(run.name)
        if not hanging or len(hanging) < family.unfinished:
            return None
        return min(hanging, key=lambda each: each.since_ms).run

    def _run_ahead(self, run: Run | None) -> Run | None:
        """The active run that keeps `run` from starting, unless a repair has started that too."""
        state = self._state
        if run is None or run.name not in state.waiting:
            return None
        name = exclusion.excluded_by(state, run)
        if name is None or name not in state.active.get(run.job, ()):
            return None
        other = state.runs[name]
        if other.hand_retry_count or other.is_rerun or self._caller.is_hidden(state, other):
            return None
        return other


def is_in(period: Span | None, times: Period | None) -> bool:
    """Whether a repair of a period takes the work for these times. No period takes all work."""
    if period is None:
        return True
    return times is not None and times.from_ms <= period.last_ms and period.first_ms <= times.to_ms


def _first_ms(row: Row) -> int:
    return row.period.from_ms if row.period else 0


def _narrowed(row: Row, times: Sequence[int]) -> Row:
    return row._replace(period=span(times[0], times[-1], len(times)), count=len(times))


def _needs_decision(row: Row) -> bool:
    """Whether a policy has cancelled the row's triggered runs. That may have been intended."""
    return row.entry is not None and row.entry.policy is not None and not row.is_running


def _stuck_row(job: Job, stuck: list[Stuck]) -> Row:
    first = stuck[0]
    parts = tuple(each.run.part_name for each in stuck if each.run.origin.child)
    period: Period | None = first.run.origin.period
    return Row(
        job.name, Kind.STUCK, first.since_ms, "stuck", period, first.whole, parts, len(parts)
    )
