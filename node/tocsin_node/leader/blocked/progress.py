"""Finds a run that has kept its job's later work from running for too long.

It does not matter whether the run hangs, snoozes or keeps failing. The result depends only on the
replicated state and the time, so a new leader finds the same run. In a job with parts or hosts, the
children are judged, because a parent also lasts while its children wait for a limit.
"""

from collections.abc import Iterator
from itertools import chain, islice

from tocsin_node.core.model import AttemptOutcome, Job, Outcome, Overlap, Run, RunState
from tocsin_node.core.rules.events import audience
from tocsin_node.core.rules.pauses import silence
from tocsin_node.core.rules.policies import exclusion, order
from tocsin_node.core.rules.policies.start_deadlines import DEADLINE
from tocsin_node.core.rules.recovery import outages
from tocsin_node.core.store.run_index import RunIndex
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked.kinds import EXAMPLES, HELD_UP, IF_NORMAL, RUNS_MAX, Stall
from tocsin_node.planning import advice

FLOOR_MS = 30 * 60_000  # the lowest threshold
SUCCESS_FACTOR = 3  # the threshold is this many times the job's longest retained success
RANGES_MAX = 20  # of the ledger's ranges since a run started, only the first are examined


class Progress:
    """Applies the rule at one instant.

    Attributes:
        next_ms: The earliest time at which a result may change without a log entry.
    """

    def __init__(self, state: State, now_ms: int) -> None:
        self._state, self._now_ms = state, now_ms
        self.next_ms: int | None = None

    def of(self, job: Job) -> Stall | None:
        state, own = self._state, self._state.run_indexes.get(job.name)
        if own is None or not own.active or job.paused:
            return None
        spec = job.template
        if spec.overlap is Overlap.ALLOW and not (own.outdated or spec.fixed_delay_ms):
            return None
        if not (old := list(self._old_runs(own, max(FLOOR_MS, spec.finish_within_ms)))):
            return None
        behind, limit_ms = self._waiting(own, [run for run, _ in old]), 0
        resumed_ms = silence.resume_time_ms(state, job)
        for run, start_ms in old:
            waiting = behind.get(run.name) or behind.get(_whole(run), [])
            times = [*map(_wanted_ms, waiting[:1]), *_times_without_run(state, job, run, start_ms)]
            if not times:
                continue
            since_ms = max(min(times), start_ms, resumed_ms)
            limit_ms = limit_ms or _threshold_ms(state, job, own)
            if self._has_lasted(run, since_ms, limit_ms):
                return _stall(state, run, waiting, since_ms, limit_ms)
        return None

    def holds_up(self, job: Job, run: Run) -> bool:
        """Whether later work waits for an active run, for however long."""
        return bool(self._holding_up(job, [run]))

    def waited_for(self, job: Job, runs: list[Run]) -> set[str]:
        """Those of a job's active runs that its later work, or another job's run, waits for."""
        to_ms = self._needed_to_ms(job)
        names = self._holding_up(job, runs)
        for run in runs if to_ms else ():
            period = self._state.runs.get(_whole(run), run).origin.period
            if period is not None and period.from_ms <= to_ms:
                names.add(run.name)
        return names

    def _holding_up(self, job: Job, runs: list[Run]) -> set[str]:
        state = self._state
        names = set[str]()
        behind = self._waiting(state.run_indexes[job.name], runs)
        for run in runs:
            times = _times_without_run(state, job, run, _start_ms(run))
            is_awaited = run.name in behind or _whole(run) in behind
            if is_awaited or any(time_ms <= self._now_ms for time_ms in times):
                names.add(run.name)
        return names

    def _needed_to_ms(self, job: Job) -> int:
        """The latest time for which a run has long waited that needs the job; 0 if none has."""
        state = self._state
        times = [0]
        followers = islice(state.needed_by.get(job.name, ()), RUNS_MAX // 10)
        for own in filter(None, map(state.run_indexes.get, followers)):
            for run in map(state.runs.__getitem__, islice(own.untriggered, EXAMPLES)):
                if run.awaits_needs and self._has_passed(run.create_time_ms + FLOOR_MS):
                    times.append(run.covers_to_ms or 0)
        return max(times)

    def _old_runs(self, own: RunIndex, age_ms: int) -> Iterator[tuple[Run, int]]:
        """Yields the active runs that started at least `age_ms` ago, with their start times."""
        children = () if own.children is None else own.children.active
        for name in chain(islice(own.active, RUNS_MAX), islice(children, RUNS_MAX)):
            run = self._state.runs[name]
            if self._has_passed(run.create_time_ms + age_ms) and not run.is_parent:
                start_ms, is_hidden = _start_ms(run), audience.is_private(self._state, run)
                if self._has_passed(start_ms + age_ms) and not is_hidden:
                    yield run, start_ms

    def _waiting(self, own: RunIndex, old: list[Run]) -> dict[str, list[Run]]:
        """By active run, the due runs that wait for it to end, longest wait first."""
        state = self._state
        # Timers can fill `pending`, so also look where the due runs are likely to be.
        sources = own.untriggered, own.pending, reversed(own.pending)
        names = [name for source in sources for name in islice(source, RUNS_MAX // 10)]
        if own.deferred is not None and (first := own.deferred.after((0, ""))):
            names.append(first[1])
        for run in old:
            names.append(state.keyed.newest(run.job, state.runs.get(_whole(run), run).origin.key))
            names += islice(order.behind(state, run), RUNS_MAX // 10)
            names += islice(state.families.lanes.get((run.job, run.part_name), ()), 2)
        found: dict[str, list[Run]] = {}
        for run in sorted(filter(None, map(state.runs.get, dict.fromkeys(names))), key=_wanted_ms):
            # A key that is set again and again with a short delay is not due all the time.
            ready_ms = run.ready_time_ms - (FLOOR_MS if run.origin.set_index else 0)
            is_ready = run.state is RunState.PENDING and not run.awaits_needs
            if (
                is_ready
                and self._has_passed(ready_ms)
                and (other := order.waits_for(state, run) or exclusion.excluded_by(state, run))
            ):
                found.setdefault(other, []).append(run)
        return found

    def _has_lasted(self, run: Run, since_ms: int, limit_ms: int) -> bool:
        """Leaves out outages, and the run's own latest wait for a worker or a limit."""
        end_ms = outages.after(self._state, since_ms, limit_ms)
        if run.ready_time_ms < end_ms:
            if run.lease is None:
                return False
            end_ms += max(0, run.lease.grant_time_ms - max(run.ready_time_ms, since_ms))
        return self._has_passed(end_ms)

    def _has_passed(self, time_ms: int) -> bool:
        if time_ms > self._now_ms:
            self.next_ms = min(time_ms, self.next_ms or time_ms)
        return time_ms <= self._now_ms


def _whole(run: Run) -> str:
    """The name of a child's parent, or else of the run itself."""
    return run.name if run.origin.child is None else run.origin.child.parent


def _wanted_ms(run: Run) -> int:
    """Since when a pending run has waited. Replacing its input does not restart that."""
    return max(run.create_time_ms, 0 if run.origin.set_index else run.ready_time_ms)


def _start_ms(run: Run) -> int:
    """When a run first started, or first started again after a manual retry."""
    stage = run.stage
    if stage.family is not None:
        return stage.family.start_time_ms or run.create_time_ms
    start_ms = stage.lease.grant_time_ms if stage.lease else stage.ready_time_ms
    left = stage.attempt_count - bool(stage.lease)
    for each in reversed(stage.attempts):
        if each.outcome is AttemptOutcome.SNOOZED:
            if stage.snoozes and each.end_time_ms >= stage.snoozes.first_time_ms:
                start_ms = each.start_time_ms
        elif each.number == left:
            start_ms, left = each.start_time_ms, left - 1
    if stage.snoozes:  # After a manual retry, the first snooze's attempt may not be kept.
        start_ms = min(start_ms, stage.snoozes.first_time_ms)
    # If some are left, the run's first attempts are no longer kept.
    return max(run.create_time_ms, run.due_time_ms) if left else start_ms


def _times_without_run(state: State, job: Job, run: Run, start_ms: int) -> Iterator[int]:
    """Yields times at which work would have started but for `run`, although no run may wait."""
    spec, ledger = job.template, state.run_indexes[job.name].ledger
    link = state.chains.get(job.name) if spec.fixed_delay_ms else None
    if link and link.run == _whole(run) and not 0 < spec.max_runs <= job.run_count + 1:
        yield start_ms + spec.fixed_delay_ms
    is_beside = (
        run.template.overlap is Overlap.PER_KEY and state.runs.get(_whole(run), run).origin.key
    )
    if ledger is None or is_beside or spec.overlap is run.template.overlap is Overlap.ALLOW:
        return
    for each in ledger.ranges_after(start_ms, RANGES_MAX):
        # Each time of an `each_host` job gets a parent, even if a host skips it.
        if has_parents := spec.is_each_host and each.outcome is Outcome.RUN:
            newest = islice(reversed(state.run_indexes[job.name].runs), RUNS_MAX // 10)
            times = (state.runs[name].nominal_time_ms or 0 for name in newest)
            yield from (time_ms for time_ms in times if time_ms > start_ms)
        if has_parents or each.reason in ("overlap", DEADLINE):
            # If the range began before the run, assume that its times are evenly spaced.
            step_ms = max(1, (each.to_ms - each.from_ms) // max(1, each.count - 1))
            yield each.from_ms + step_ms * max(0, (start_ms - each.from_ms) // step_ms + 1)


def _threshold_ms(state: State, job: Job, own: RunIndex) -> int:
    if job.template.is_each_host:  # An absent host can prolong a parent by days.
        own = own.children or own
    longest_ms = FLOOR_MS // SUCCESS_FACTOR
    for name in islice(reversed(own.done), 10 * RUNS_MAX):
        run = state.runs[name]
        end_ms = run.stage.end_time_ms or 0
        if end_ms - run.origin.create_time_ms > longest_ms and run.state is RunState.SUCCEEDED:
            longest_ms = max(longest_ms, end_ms - _start_ms(run))
    return SUCCESS_FACTOR * longest_ms


def _stall(state: State, run: Run, waiting: list[Run], since_ms: int, limit_ms: int) -> Stall:
    limit = f"{minutes}m" if (minutes := limit_ms // 60_000) < 120 else f"{minutes // 60}h"
    return Stall(
        HELD_UP,
        run.job,
        f"run {run.name} has held up later work for over {limit} {IF_NORMAL}",
        len(waiting),
        tuple(each.name for each in waiting[:EXAMPLES]),
        since_ms if waiting else None,
        fix=advice.for_holding_up(state, run),
        blocked_by=run.name,
        fixes_subject=True,
    )
