"""`tocsin job dismiss`."""

import contextlib
import difflib
import functools
from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import islice

import click

from tocsin import _advice
from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output, _plan
from tocsin.cli._json import as_json
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._periods import range_options
from tocsin.errors import ApiError, NotFound
from tocsin.types import Dismissal, Dismissed, Job, RunState, UndoneWork
lazy from tocsin.client import Client

JOBS_SHOWN = 5
ROWS_SHOWN = 20
PARTS_SHOWN = 3

_COUNTED = {"older": "older item", "dropped": "failed triggered run", "retried": "triggered run"}

# By `Dismissal.result`.
_BEGUN = "interrupted", "stopping"
_PLANNED = {
    "cancelled": ", and cancel it before it starts",
    "interrupted": ", and cancel its further attempts",
    "stopping": ", and stop its attempt",
}
_DONE = {
    "cancelled": "; it was waiting, and will not start",
    "interrupted": "; an attempt had already run, and may have had its effect",
    "stopping": "; its attempt is being stopped, and may already have had its effect",
}
_UNTIL_STOPPED = (
    "an attempt takes time to stop; if it still succeeds, that counts, and the jobs after it can "
    "start",
    _advice.BLOCKED_HANDLER,
)
_UNLISTED_TIMES = (
    "a dismissal also covers the unsuccessful times of its range that are not listed, such as "
    "those that a resume skipped; job repair --from leaves them out"
)


@click.command()
@click.argument("name", shell_complete=_complete.jobs)
@click.option("--run", metavar="RUN", default="", help="Dismiss only this run.")
@click.option("--part", metavar="NAME", default="", help="Dismiss only this part or host.")
@click.option("--note", metavar="TEXT", default="", help="The reason, shown with the work.")
@range_options(
    "Start of the range; a date means the job's day.  [default: the first failed time]",
    has_plan=True,
)
@click.option("--dry-run", is_flag=True, help="Only print the plan.")
@_plan.yes_option
@global_options
@pass_settings
def dismiss(
    settings: Settings,
    /,
    *,
    name: str,
    run: str,
    part: str,
    note: str,
    from_time: datetime | None,
    to_time: datetime | None,
    dry_run: bool,
    yes: bool,
) -> None:
    """Write off a job's undone work, so that it is no longer listed and will not run.

    The command prints its plan, and asks at a terminal. It stops any repair of that work. Only
    `tocsin run retry` of one dismissed run starts it again. Without --run or --part, it also
    covers the unsuccessful times that are not listed.

    With --part, the part counts as tolerated in each listed run that lacks it. Such a run can then
    succeed, and start the jobs that follow it. Otherwise nothing starts: the times stay failed,
    and runs that need them still wait.

    A run that hangs is stopped only if --run names it, or if it is stuck and --part selects it.
    Triggered runs are dismissed unless --from is given, and the count of dropped runs is reset
    unless a range is given.

    \b
    Examples:
      tocsin job dismiss pay/bill --part globex --note 'account closed'
      tocsin job dismiss pay/bill --run pay/bill/20261129T010000Z
      tocsin job dismiss data/report --through 2026-11-07 --dry-run
    """
    if from_time and to_time and to_time < from_time:
        raise click.UsageError("--from is after the end of the range")
    is_named = bool(run or part)
    with settings.client() as client:
        request = functools.partial(
            client.dismiss,
            name,
            run=run,
            part=part,
            from_time=from_time,
            to_time=to_time,
            note=note,
        )

        def review_and_dismiss() -> Dismissed:
            plan = request(validate_only=True)
            is_confirmed = _review(plan, is_named=is_named, yes=yes or dry_run)
            if dry_run:
                return plan
            return request(plan_digest=plan.plan_digest if is_confirmed else "")

        done = _plan.until_unchanged(review_and_dismiss)
        is_empty = not (done.dismissed_count or done.repeated)
        has_succeeded = is_empty and _has_succeeded(client, run, part)
        if part and is_empty and not has_succeeded:
            _refuse_if_mistyped(client, done.job.name, run, part)
        if not (run or part or dry_run):
            _note_stuck(client, done.job.name)
    if has_succeeded:
        lines = [f"nothing to dismiss: {_named(run, part)} has succeeded"]
    else:
        lines = list(_outcome(done, run, part, dry_run=dry_run))
    if is_empty:  # There was no plan to say so.
        lines += _unlisted_times(done.job, is_named=is_named)
    data = as_json(done.job) | {
        "dismissals": [as_json(each) for each in done.dismissals],
        "dismissedCount": str(done.dismissed_count),
        "dryRun": dry_run,
    }
    _output.show_object(
        settings,
        lambda: data,
        name=done.job.name,
        text=lambda: click.echo("\n".join(map(_output.safe, lines))),
    )


def _review(plan: Dismissed, *, is_named: bool, yes: bool) -> bool:
    steps = [_step(plan.job.name, each) for each in plan.dismissals[:ROWS_SHOWN]]
    if more := plan.dismissed_count - len(steps):
        steps.append(f"and {more} more")
    has_begun = any(each.result in _BEGUN for each in plan.dismissals)
    warnings = ["an attempt has already started, and may have had its effect"] * has_begun
    warnings += _unlisted_times(plan.job, is_named=is_named)
    return _plan.review(steps, yes=yes, warnings=[*warnings, *_still_possible(plan)])


def _still_possible(done: Dismissed) -> Sequence[str]:
    return _UNTIL_STOPPED if any(each.result == "stopping" for each in done.dismissals) else ()


def _step(job: str, planned: Dismissal) -> str:
    what = f"{planned.part} of {job}" if planned.part else job
    text = f"dismiss {what} {_work(planned)}{_PLANNED.get(planned.result, '')}"
    if planned.followers:
        text += f"; if the run then succeeds, {_starting(planned.followers)}"
    return text


def _outcome(done: Dismissed, run: str, part: str, *, dry_run: bool) -> Iterator[str]:
    job = done.job
    if done.repeated:
        yield f"{job.name}: an earlier try of this request has dismissed the work"
    elif not done.dismissed_count:
        yield _nothing(job, run, part)
    elif dry_run:
        yield f"{job.name}: would dismiss {_advice.counted(done.dismissed_count, 'item')}"
    else:
        shown = done.dismissals[:ROWS_SHOWN]
        yield from map(_effect, shown)
        if more := done.dismissed_count - len(shown):
            yield f"and {more} more"
        yield from _still_possible(done)


def _unlisted_times(job: Job, *, is_named: bool) -> Sequence[str]:
    """A dismissal of a range or a whole job covers more than the rows that its plan can name."""
    has_times = bool(job.schedules or job.after)
    return (_UNLISTED_TIMES,) if has_times and not is_named else ()


def _named(run: str, part: str) -> str:
    return " of ".join(filter(None, (part and f"part {part}", run and f"run {run}")))


def _has_succeeded(client: Client, run: str, part: str) -> bool:
    if not run:
        return False
    try:
        found = client.get_run(f"{run.partition('@')[0]}@{part}" if part else run)
    except ApiError:
        return False
    return found.state is RunState.SUCCEEDED


def _nothing(job: Job, run: str, part: str) -> str:
    if not (run or part):
        return f"nothing to dismiss: no such work is listed as undone in {job.name}"
    text = f"nothing to dismiss: {_named(run, part)} is not listed as undone in {job.name}"
    if part and job.active_run_count and not run:
        text += "; if its run has not ended, add --run"
    return text


def _refuse_if_mistyped(client: Client, job: str, run: str, part: str) -> None:
    """Fails if other parts are listed, because a repair would next run the one that was meant."""
    listed = {name: None for work in client.list_undone(job) for name in work.parts}
    if not listed or part in listed:
        return
    similar = difflib.get_close_matches(part, listed, n=1)
    hint = f"did you mean {similar[0]}?" if similar else f"see {_advice.listing(job)}"
    text = f"nothing to dismiss: {_named(run, part)} is not listed as undone in {job}"
    raise NotFound(text, hint=hint)


def _effect(done: Dismissal) -> str:
    """As in `2027-01-02 01:00:00Z succeeded without globex; pay/report starts`."""
    if done.result == "succeeded":
        then = f"; {_starting(done.followers)}" if done.followers else ""
        return f"{_work(done)} succeeded without {done.part}{then}"
    text = f"{_work(done)}: dismissed {done.part}".rstrip()
    return text + _DONE.get(done.result, "")


def _starting(jobs: Sequence[str]) -> str:
    return f"{', '.join(jobs)} {'starts' if len(jobs) == 1 else 'start'}"


def _work(done: Dismissal) -> str:
    if done.count:
        return _advice.counted(done.count, "older item")
    text = _shown_times(done.time, done.to_time) if done.time else _shown_run(done.run, done.key)
    return f"{text} ({shown_parts(done)})" if done.part_count else text


def _note_stuck(client: Client, job: str) -> None:
    with contextlib.suppress(ApiError):
        rows = client.list_undone(job, skip_quiet=True)
        unfinished = (work for work in rows if work.kind in ("stuck", "failing"))
        for work in islice(unfinished, JOBS_SHOWN):
            _output.note(
                f"a {work.kind} run is still listed; to stop it and write it off: "
                f"{_advice.dismiss(work.job, work.run)}"
            )


def shown_work(row: UndoneWork) -> str:
    if row.kind in _COUNTED:
        return _advice.counted(row.count, _COUNTED[row.kind])
    if row.from_time is None and not row.run:
        return _advice.counted(row.count, "more waiting run")
    if row.from_time is None:
        return _shown_run(row.run, row.key)
    return _shown_times(row.from_time, row.to_time)


def _shown_run(run: str, key: str) -> str:
    """A timer is known by its key, but several runs can have one key."""
    last_part = run.rpartition("/")[2]
    return f"{key} ({last_part})" if key else last_part


def _shown_times(first: datetime, last: datetime | None) -> str:
    text = shown_instant(first)
    return text if last in (None, first) else f"{text} to {shown_instant(last)}"


def shown_parts(row: UndoneWork | Dismissal) -> str:
    if not row.parts:
        return _advice.counted(row.part_count, "part") if row.part_count else ""
    shown = row.parts[:PARTS_SHOWN]
    more = row.part_count - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")
