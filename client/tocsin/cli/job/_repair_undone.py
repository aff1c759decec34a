"""`tocsin job repair`: shows the plan, starts the repair, and follows it."""

import functools
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from itertools import chain, islice
from typing import NamedTuple

import click

from tocsin import _advice
from tocsin._parts import LISTING
from tocsin._specs.times import shown_instant
from tocsin.cli import _output, _periods, _plan
from tocsin.cli._attempts import FailedAttempts
from tocsin.cli._json import as_json
from tocsin.cli._names import check_namespace
from tocsin.cli._options import Settings
from tocsin.cli.job.backfill import note_blocked
from tocsin.errors import ApiError
from tocsin.types import RepairPlan, RepairStep
lazy from tocsin.client import Client

WATCH_EVERY_S = 1.0
STALLS_EVERY = 5  # polls without progress between two looks at what blocks the jobs
EXIT_INCOMPLETE = 10  # as for an awaited run that failed
STEPS_SHOWN = 20
RUNS_READ = 100  # in one request that only explains the outcome

_TO_DO = ("restart", "retry", "relist", "backfill")
_LEFT = {"wait": "in progress", "refuse": "not repaired", "leave": "left alone"}


class Work(NamedTuple):
    """What to repair, as in `Client.repair_undone`."""

    scope: str
    run: str
    gap: bool
    relist: bool
    from_time: datetime | None
    to_time: datetime | None


def repair(settings: Settings, work: Work, *, dry_run: bool, yes: bool, no_wait: bool) -> None:
    scope, run, gap, relist, from_time, to_time = work
    with settings.client() as client:
        if scope.endswith("/"):
            check_namespace(client, scope[:-1])
        request = functools.partial(
            client.repair_undone, scope, run=run, from_time=from_time, gap=gap, relist=relist
        )
        if periods := _periods.by_job():
            request = functools.partial(request, job_periods=periods)
        found = request(to_time=to_time, validate_only=True)
        # A period without an end must not grow beyond the plan that the user sees.
        request = functools.partial(request, to_time=found.to_time)
        survey = functools.partial(request, validate_only=True)
        if from_time is not None:
            _periods.note_midnight(to_time, found.to_time)
        plans = chain([found], iter(survey, None))

        def review_and_start() -> tuple[RepairPlan, RepairPlan, FailedAttempts]:
            plan = next(plans)
            is_confirmed = _review(plan, gap=gap, yes=yes or dry_run)
            failures = FailedAttempts(datetime.now(UTC))
            if dry_run or not _has_work(plan):
                return plan, plan, failures
            return request(plan_digest=plan.plan_digest if is_confirmed else ""), survey(), failures

        started, found, failures = _plan.until_unchanged(review_and_start)
        if not (dry_run or no_wait):
            jobs = {step.job for step in started.steps if step.action in _TO_DO}
            if started.stop_count and found.in_progress:
                _output.note("waiting for the stopped attempts to end, which can take a minute")
            elif found.in_progress and not started.run_count:
                _output.note("waiting for the work that is already in progress")
            found = _follow(client, survey, found, jobs, failures)
        full = scope if scope.endswith("/") else found.parent
        untried = _untried_parts(started, found)
        if dry_run:
            lines = _dry_run_lines(full, found)
        else:
            lines = _outcome_lines(full, started, _with_errors(client, full, found))
            lines += _untried_lines(untried)
        if started.complete and not (run or from_time or _has_work(started)):
            with suppress(ApiError):  # The repair's own status decides the result.
                lines += islice(_unlisted_lines(client, full), STEPS_SHOWN)
    _output.show_object(
        settings,
        lambda: as_json(found),
        name=found.parent,
        text=lambda: click.echo("\n".join(map(_output.safe, lines))),
    )
    has_failed_again = any(
        step.action in _TO_DO and untried.get(step.run) != step.parts for step in found.steps
    )
    if not dry_run and started.run_count and has_failed_again:
        # No command is printed, because only a person can know whether the work is still wanted.
        _output.note(
            "fix the cause, and repair again; if it can never succeed, write it off with "
            "tocsin job dismiss and --part or --run"
        )
    is_under_way = found.in_progress and all(step.action != "refuse" for step in found.steps)
    if not (dry_run or found.complete or is_under_way):
        click.get_current_context().exit(EXIT_INCOMPLETE)


def _review(plan: RepairPlan, *, gap: bool, yes: bool) -> bool:
    for note in () if _has_work(plan) else plan.notes:  # An empty plan is not printed.
        _output.note(f"warning: {note}")
    # A script needs no --yes, unless there is something to check first.
    is_risky = gap or bool(plan.notes)
    return _plan.review(_plan_lines(plan, gap=gap), yes=yes, warnings=plan.notes, required=is_risky)


def _has_work(plan: RepairPlan) -> bool:
    return bool(plan.run_count or plan.backoff_count)


def _plan_lines(plan: RepairPlan, *, gap: bool) -> Iterator[str]:
    if not _has_work(plan):
        return
    steps = [step for step in plan.steps if step.action in _TO_DO]
    for step in steps[:STEPS_SHOWN]:
        obstacle = f"; {step.reason}" if step.reason.startswith(_advice.THEN_WAITS) else ""
        yield f"{step.action} {_work(step)}{obstacle}"
    if len(steps) > STEPS_SHOWN:
        yield "and more"
    yield _advice.plan_summary(plan, gap=gap)


def _follow(
    client: Client,
    survey: Callable[[], RepairPlan],
    found: RepairPlan,
    jobs: set[str],
    failures: FailedAttempts,
) -> RepairPlan:
    """Prints failed attempts and what blocks the work, until nothing more can run."""
    idle_count, causes = 0, dict[str, list[str]]()
    noted: set[str] = set()
    try:
        while found.in_progress:
            _note_runs_ahead(found, noted)
            time.sleep(WATCH_EVERY_S)
            before, found = found, survey()
            running = sorted({step.job for step in before.steps if step.action == "wait"})
            failures.poll(client, running)
            jobs.difference_update(running)
            idle_count = idle_count + 1 if found.steps == before.steps else 0
            if idle_count % STALLS_EVERY == 1:
                for name in running:
                    causes[name] = note_blocked(client, name, causes.get(name, []))
    except KeyboardInterrupt:
        _output.note("the repair continues in the cluster; repeat this command to follow it")
        raise
    failures.poll(client, sorted(jobs))  # Their runs ended before the first survey.
    return found


def _note_runs_ahead(plan: RepairPlan, noted: set[str]) -> None:
    """Names each run that the repair waits for, once."""
    for step in plan.steps:
        if step.reason.startswith(_advice.WAITS_FOR) and step.reason not in noted:
            noted.add(step.reason)
            _output.note(f"{_work(step)}: {step.reason}")


def _untried_parts(started: RepairPlan, found: RepairPlan) -> dict[str, tuple[str, ...]]:
    """By run, the failed parts that a restart has left out. They can run once the run has ended."""
    restarted = {
        step.run: step.parts
        for step in started.steps
        if step.action == "restart" and 0 < step.part_count == len(step.parts)
        if LISTING not in step.parts
    }
    return {
        step.run: parts
        for step in found.steps
        if step.action in ("retry", "relist") and step.run in restarted
        if (parts := tuple(part for part in step.parts if part not in restarted[step.run]))
    }


def _untried_lines(untried: dict[str, tuple[str, ...]]) -> Iterator[str]:
    for run, parts in islice(untried.items(), STEPS_SHOWN):
        yield (
            f"  {run}: this repair restarted only what was running, and did not retry "
            f"{', '.join(parts)}; repeat it to do so"
        )


def _with_errors(client: Client, scope: str, plan: RepairPlan) -> RepairPlan:
    """Gives the work that has failed again the cause that the list shows."""
    if not any(step.action in _TO_DO for step in plan.steps):
        return plan
    errors: dict[str, str] = {}
    with suppress(ApiError):
        rows = islice(client.list_undone(scope), RUNS_READ)
        errors = {row.run: row.error for row in rows if row.run and row.error}
    steps = (
        replace(step, reason=errors.get(step.run, step.reason)) if step.action in _TO_DO else step
        for step in plan.steps
    )
    return replace(plan, steps=tuple(steps))


def _unlisted_lines(client: Client, scope: str) -> Iterator[str]:
    """Names the runs that are not listed yet, but may be keeping their job's other runs waiting."""

    @functools.cache
    def has_waiting_run(job: str) -> bool:
        pending = islice(client.list_runs(job, "state=PENDING"), RUNS_READ)
        return len(list(pending)) > min(client.get_job(job).deferred_run_count, RUNS_READ)

    for run in islice(client.list_runs(scope, "state=LEASED child=any"), RUNS_READ):
        if not run.children and has_waiting_run(run.job):
            yield f"  {run.name} is running while others wait; if it hangs, add --run {run.name}"
    for run in islice(client.list_runs(scope, "state=RETRY_WAIT child=any"), RUNS_READ):
        if has_waiting_run(run.job):
            yield (
                f"  {run.name} retries at {shown_instant(run.next_attempt_time)} while others "
                f"wait; if it can never succeed, dismiss it with --run {run.name}"
            )


def _dry_run_lines(scope: str, plan: RepairPlan) -> list[str]:
    if plan.run_count:
        head = f"would start {_advice.counted(plan.run_count, 'run')}"
    elif plan.backoff_count:
        head = f"would end the backoff of {_advice.counted(plan.backoff_count, 'run')}"
    else:
        head = "nothing to run"
    left = [step for step in plan.steps if step.action in _LEFT]
    return [f"{scope}: {head}", *_left_lines(left)]


def _outcome_lines(scope: str, started: RepairPlan, found: RepairPlan) -> list[str]:
    runs = _advice.counted(started.run_count, "run")
    if found.in_progress:
        head = f"started {runs}" if started.run_count else "in progress"
    elif not found.complete:
        head = "incomplete"
    elif started.run_count:
        head = f"finished {runs}"
        if started.followers:
            head += f"; next: {', '.join(started.followers)}"
    elif started.backoff_count:
        head = f"ended the backoff of {_advice.counted(started.backoff_count, 'run')}"
    else:
        head = "nothing to repair" if started.complete else "finished"
    return [f"{scope}: {head}", *_left_lines(list(found.steps))]


def _left_lines(steps: list[RepairStep]) -> Iterator[str]:
    for step in steps[:STEPS_SHOWN]:
        why = f": {step.reason}" if step.reason else ""
        yield f"  {_work(step)}: {_LEFT.get(step.action, 'still undone')}{why}"
    if len(steps) > STEPS_SHOWN:
        namespace = steps[0].job.partition("/")[0]
        yield f"  and more: {_advice.listing(f'{namespace}/')}"


def _work(step: RepairStep) -> str:
    """As in `pay/bill 2027-01-02 01:00:00Z (globex)`."""
    if step.from_time is None:
        words = step.run or step.job
        if step.key:
            words = f"{step.job} {step.key} ({step.run.rpartition('/')[2]})"
    elif step.from_time == step.to_time:
        words = f"{step.job} {shown_instant(step.from_time)}"
    else:
        times = f"{shown_instant(step.from_time)} to {shown_instant(step.to_time)}"
        words = f"{step.job} {times}, {_advice.counted(step.time_count, 'time')}"
    if not step.parts:
        return words
    more = step.part_count - len(step.parts)
    return f"{words} ({', '.join(step.parts)}{f' and {more} more' if more else ''})"
