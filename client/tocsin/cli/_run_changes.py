"""Confirms and reports the cancellation or retry of runs, by name or by filter."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import click

from tocsin import _advice
from tocsin._losses import Losses, losses_json, suffix, total
from tocsin._specs.times import shown_instant
from tocsin.cli import _output
from tocsin.cli._names import check_exists, check_filter
from tocsin.cli._options import Settings
from tocsin.cli._output import Column
from tocsin.errors import InvalidArgument
from tocsin.types import ItemResult, WideChange
lazy from tocsin.client import Client

POSTPONED_MAX = 100  # jobs that a cancellation names
ADVICE_SHOWN = 20  # as many runs of a job as `job reconcile` names
BACKOFF_HINT = (
    "hint: only finished runs are retried; to end a backoff, use tocsin run reschedule RUN --now"
)


def sweep(
    settings: Settings,
    change: Callable[..., WideChange],
    *,
    job: str,
    terms: str,
    verb: str,
    done: str,
    dry_run: bool,
    yes: bool,
) -> int:
    """Changes the matching runs, after confirmation if there are several.

    Returns the number of runs that were refused. `terms` is the filter.
    """

    def lost(result: WideChange) -> Losses:
        return Losses(timer_count=result.timer_count if verb == "cancel" else 0)

    def show(result: WideChange, text: str) -> None:
        data: dict[str, Any] = {
            "matchedCount": str(result.matched_count),
            "changedCount": str(result.changed_count),
        }
        if verb == "cancel":
            data["losses"] = losses_json(lost(result))
        if count := result.superseded_count:
            data["supersededCount"] = str(count)
            _output.note(
                f"skipped {counted_runs(count)} superseded by a newer run with the same key"
            )
        if count := result.cancelled_key_count:
            data["cancelledKeyCount"] = str(count)
            _output.note(
                f"skipped {counted_runs(count)} whose key was cancelled; --include-cancelled-keys "
                "retries such runs too"
            )
        if count := result.dismissed_count:
            data["dismissedCount"] = str(count)
            _output.note(f"skipped {_advice.counted(count, 'dismissed run')}")
        if count := result.dropped_count:
            data["droppedCount"] = str(count)
            _output.note(
                f"warning: the limits on history dropped {count} failed triggered "
                f"run{'s' * (count != 1)}, which cannot be retried; see tocsin job list --filter "
                "dropped_runs=true"
            )
        if dry_run:
            data["matchedJobs"] = [
                {"job": job, "runCount": str(count)} for job, count in result.matched_jobs.items()
            ]

        def tell() -> None:
            click.echo(text + including(lost(result), result.matched_count))
            if dry_run:
                _print_job_counts(result)

        _output.show_object(settings, lambda: data, name=str(result.changed_count), text=tell)

    with settings.client() as client:
        parent = client._parent_of(job)
        check_filter(client, terms)
        if verb == "cancel":
            _warn_of_fixed_delays(client, terms, parent)
        if dry_run or not yes:
            found = change(client, parent, validate_only=True)
            if not found.matched_count:
                check_exists(client, parent)
            if dry_run:
                show(found, f"would {verb} {counted_runs(found.matched_count)}")
                return 0
            if not found.matched_count:
                show(found, f"{done} {counted_runs(0)}")
                return 0
            if found.matched_count > 1:
                timers = including(lost(found), found.matched_count)
                _output.confirm(f"{verb} {counted_runs(found.matched_count)}{timers}?")
        result = change(
            client,
            parent,
            progress=lambda so_far: _output.note(f"{counted_runs(so_far.changed_count)} so far"),
        )
        if not result.matched_count:
            check_exists(client, parent)
    if verb == "cancel" and result.changed_count > (result.timer_count or 0):
        _output.note(_advice.CANCELLED_MANY)
    left = result.matched_count - result.changed_count
    show(
        result,
        f"{done} {counted_runs(result.changed_count)}" + (f", {left} refused" if left else ""),
    )
    return left


def _warn_of_fixed_delays(client: Client, terms: str, parent: str) -> None:
    terms = "cause=FIXED_DELAY state=PENDING " + ("" if terms.strip() == "*" else terms)
    with suppress(InvalidArgument):  # The terms conflict.
        for count, run in enumerate(client.list_runs(parent, filter=terms)):
            if count == POSTPONED_MAX:
                _output.note("warning: this postpones more jobs with a fixed delay")
                break
            _output.note(
                f"warning: this postpones {run.job}, which was due {shown_instant(run.due_time)}, "
                "because its fixed delay starts again; tocsin run reschedule moves its next run"
            )


def _print_job_counts(found: WideChange) -> None:
    """Prints the number of matching runs for each job."""
    width = max((len(str(count)) for count in found.matched_jobs.values()), default=0)
    for job, count in found.matched_jobs.items():
        click.echo(f"  {count:>{width}}  {_output.safe(job)}")
    rest = found.matched_count - sum(found.matched_jobs.values())
    if rest and found.matched_jobs:
        click.echo(f"  {rest:>{width}}  of other jobs")


def counted_runs(count: int) -> str:
    return f"{count} run" if count == 1 else f"{count} runs"


def including(lost: Losses, run_count: int) -> str:
    return suffix(lost, "including") if run_count else ""


def show_results(
    ctx: click.Context,
    settings: Settings,
    results: Sequence[ItemResult],
    *,
    done: str,
    lost: Mapping[str, Losses] | None = None,
) -> None:
    _output.show_list(
        settings,
        results,
        [
            Column("RUN", lambda item: item.name),
            Column("RESULT", lambda item: done if item.ok else "refused"),
            Column("WHY", lambda item: item.message or item.reason or "-"),
        ],
        to_json=lambda item: (
            _item_json(item)
            | ({"losses": losses_json(lost[item.name])} if lost and item.ok else {})
        ),
        name=lambda item: item.name,
        empty="no runs",
    )
    if lost and (gone := str(total(lost[item.name] for item in results if item.ok))):
        _output.note(f"this cancelled {gone}")
    # Nobody who cancels a timer expects its work to be done.
    if lost:
        _advise_on_cancelled([item for item in results if not lost[item.name].timer_count])
    for warning in filter(None, (item.warning for item in results)):
        _output.note(f"warning: {warning}")
    refusals = Counter(item.reason for item in results if not item.ok)
    if "QUOTA_EXCEEDED" in refusals:
        _output.note(
            "hint: tocsin namespace usage shows the quotas and limits; repeat the command when "
            "there is room"
        )
    if "RUN_NOT_ENDED" in refusals:
        _output.note(BACKOFF_HINT)
    if refusals:
        ctx.exit(3 if set(refusals) == {"RUN_NOT_FOUND"} else 4)


def _advise_on_cancelled(results: Sequence[ItemResult]) -> None:
    notes = dict.fromkeys(item.advice for item in results if item.advice)
    for note in notes if len(notes) <= ADVICE_SHOWN else [_advice.CANCELLED_MANY]:
        _output.note(note)


def _item_json(item: ItemResult) -> dict[str, Any]:
    warning = {"warning": item.warning} if item.warning else {}
    return {"name": item.name, "reason": item.reason, "message": item.message} | warning
