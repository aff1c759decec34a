"""`tocsin run cancel` and `retry`, by name or by filter."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, TypeVar

import click

from tocsin._losses import losses_json
from tocsin._specs import losses
from tocsin.cli import _complete, _output
from tocsin.cli._key_hint import suggest_param
from tocsin.cli._names import (
    is_job,
    resolve_run,
)
from tocsin.cli._options import (
    Settings,
    global_options,
    pass_settings,
)
from tocsin.cli._run_changes import BACKOFF_HINT, counted_runs, including, show_results, sweep
from tocsin.cli._runs import (
    shown_dismissal,
)
from tocsin.cli._values import KEY, key_option
from tocsin.errors import ApiError, NotAllowed, NotFound
from tocsin.types import Run
lazy from tocsin.client import Client

Function = TypeVar("Function", bound=Callable[..., Any])

OUTDATED_CHECKS_MAX = 50  # runs whose definition `retry` compares with their job's


def _bulk_options(function: Function) -> Function:
    """The options of a command that changes runs, by name or by filter."""
    options = (
        click.option(
            "--filter",
            "filter_",
            metavar="TERMS",
            help="Select runs that match all terms, such as 'state=FAILED label.team=pay "
            "ended>=2026-11-29'; '*' selects all.",
        ),
        click.option(
            "--job",
            default="",
            metavar="JOB",
            shell_complete=_complete.jobs,
            help="Restrict --filter to this job, or to a namespace (billing/).",
        ),
        click.option("--dry-run", is_flag=True, help="Show what would change without changing it."),
        click.option("--yes", is_flag=True, help="Do not ask for confirmation."),
    )
    for option in reversed(options):
        function = option(function)
    return function


@click.command(short_help="Cancel runs.")
@click.argument("names", nargs=-1, metavar="[RUN...]", shell_complete=_complete.runs)
@_bulk_options
@click.option(
    "--key",
    "keys",
    type=KEY,
    multiple=True,
    help="Cancel the unfinished runs with this key. Name their job instead of a run.  [repeatable]",
)
@click.option("--reason", default="", help="Reason for cancelling, shown with the runs.")
@global_options
@pass_settings
@click.pass_context
def cancel(
    ctx: click.Context,
    settings: Settings,
    /,
    *,
    names: Sequence[str],
    keys: Sequence[str],
    reason: str,
    **bulk: Any,
) -> None:
    """Cancel runs. A pending run ends immediately; a leased run ends when its worker stops it.

    Their work is not done. To stop a stuck attempt and finish its work, use `tocsin job repair`.

    With --filter, cancels all unfinished runs that match. The cluster does this in batches and
    continues if this command is interrupted.

    Exit codes: 0 all accepted, 3 some runs were not found, 4 some were refused for another reason,
    such as having finished. A key without an unfinished run is not an error.

    \b
    Examples:
      tocsin run cancel hello/20261129T070000Z --reason 'wrong data'
      tocsin run cancel hello --key order-7
      tocsin run cancel --filter 'queue=slow state=PENDING' --dry-run
      tocsin run cancel --filter '*' --job billing/ --yes
    """
    if keys:
        _cancel_keys(settings, _job_of_key(names, bulk), keys, reason)
        return
    if _by_filter(names, bulk["filter_"], bulk["job"]):
        sweep(
            settings,
            lambda client, parent, **options: client.cancel_matching(
                bulk["filter_"], parent, reason, **options
            ),
            job=bulk["job"],
            verb="cancel",
            terms=bulk["filter_"],
            done="cancel requested for",
            dry_run=bulk["dry_run"],
            yes=bulk["yes"],
        )
        return
    if bulk["dry_run"]:
        raise click.UsageError("--dry-run needs a --filter; tocsin run get shows one run")
    for name in filter(is_job, names):
        every = f"tocsin run cancel --filter '*' --job {name}"
        raise click.UsageError(
            f"{name} is a job, not a run; for all of its runs: {every}; "
            f"if it is a key: tocsin run cancel JOB --key {name}"
        )
    with settings.client() as client:
        lost = losses.of_cancelling(client, runs=names)
        results = client.cancel_runs(names, reason=reason, check=False)
    by_result = {result.name: lost[name] for name, result in zip(names, results, strict=True)}
    show_results(ctx, settings, results, done="cancel requested", lost=by_result)


def _job_of_key(names: Sequence[str], bulk: dict[str, Any]) -> str:
    jobs: list[str] = [*names, *filter(None, [bulk["job"]])]
    if len(jobs) != 1 or bulk["filter_"] is not None or bulk["dry_run"]:
        raise click.UsageError("--key needs one job, and takes no --filter or --dry-run")
    return jobs[0]


def _cancel_keys(settings: Settings, job: str, keys: Sequence[str], reason: str) -> None:
    with settings.client() as client:
        lost = losses.of_cancelling(client, job=job, keys=keys)[job]
        count = client.cancel_by_key(job, keys, reason)
        if not count:
            which = "this key" if len(keys) == 1 else "these keys"
            _output.note(
                f"warning: {job} has no unfinished run with {which}; keys must match exactly"
            )
            suggest_param(client, job, keys[0])
    _output.show_object(
        settings,
        lambda: {"cancelledCount": str(count), "losses": losses_json(lost)},
        name=str(count),
        text=lambda: click.echo(
            f"cancel requested for {counted_runs(count)}{including(lost, count)}"
        ),
    )


@click.command(short_help="Retry failed or cancelled runs.")
@click.argument("names", nargs=-1, metavar="[RUN|JOB...]", shell_complete=_complete.jobs_and_runs)
@key_option
@click.option("--current", is_flag=True, help="Use the job's current definition.")
@click.option(
    "--ignore-needs",
    is_flag=True,
    help="Start without waiting for upstream jobs. Also releases a run that is waiting for them.",
)
@click.option(
    "--downstream",
    is_flag=True,
    help="Also retry the runs that failed as upstream-unmet and need these. "
    "Those keep their definitions.",
)
@click.option(
    "--include-cancelled-keys",
    is_flag=True,
    help="With --filter, also retry the runs whose key was cancelled.",
)
@_bulk_options
@global_options
@pass_settings
@click.pass_context
def retry(
    ctx: click.Context, settings: Settings, /, *, names: Sequence[str], key: str | None, **bulk: Any
) -> None:
    """Retry failed or cancelled runs with a full set of attempts.

    A job's name means its newest run. A run keeps its idempotency key. It also keeps its original
    job definition, unless you pass --current, for example after correcting the command.

    With --filter, retries all matching runs except those that succeeded, missed their start
    deadline, were dismissed, have a newer run with their key, or whose key was cancelled. The
    cluster does this in batches and continues if this command is interrupted.

    A dismissed run is retried only if it is the only one named. The command then asks first.

    Exit codes: 0 all accepted, 3 some runs were not found, 4 some were refused for another reason.

    \b
    Examples:
      tocsin run retry hello/20261129T070000Z
      tocsin run retry --filter 'state=FAILED ended>=2026-11-29T07:00:00Z' --dry-run
      tocsin run retry --filter state=FAILED --job billing/report --yes
    """
    if bulk["include_cancelled_keys"] and bulk["filter_"] is None:
        raise click.UsageError("--include-cancelled-keys needs --filter; a named run is retried")
    if key is not None:
        job = _job_of_key(names, bulk)
        with settings.client() as client:
            names = [resolve_run(client, job, key=key, archived=True)]
    elif _by_filter(names, bulk["filter_"], bulk["job"]):
        if "state=RETRY_WAIT" in bulk["filter_"].split():
            _output.note(BACKOFF_HINT)
        if bulk["downstream"]:
            raise click.UsageError("--downstream needs the names of runs, not a --filter")
        if not bulk["current"]:
            with settings.client() as client, contextlib.suppress(ApiError):
                filter_ = "" if bulk["filter_"].strip() == "*" else bulk["filter_"]
                parent = client._parent_of(bulk["job"])
                runs = islice(client.list_runs(parent, filter_), OUTDATED_CHECKS_MAX)
                _note_outdated(run for run in runs if _is_retried(run, bulk))
        refused = sweep(
            settings,
            lambda client, parent, **options: client.retry_matching(
                bulk["filter_"],
                parent,
                current_definition=bulk["current"],
                ignore_needs=bulk["ignore_needs"],
                include_cancelled_keys=bulk["include_cancelled_keys"],
                **options,
            ),
            job=bulk["job"],
            verb="retry",
            terms=bulk["filter_"],
            done="requeued",
            dry_run=bulk["dry_run"],
            yes=bulk["yes"],
        )
        if refused:
            _output.note(
                "hint: usually too many runs are pending; check tocsin namespace usage, "
                "and repeat the command when there is room"
            )
            if bulk["current"]:
                _output.note(
                    "hint: or a run cannot take the current definition; name it to see why"
                )
            ctx.exit(4)
        return
    if bulk["dry_run"]:
        raise click.UsageError("--dry-run needs a --filter; tocsin run get shows one run")
    with settings.client() as client:
        names = tuple(_run_or_newest(client, name) for name in names)
        if not bulk["current"]:
            _note_outdated(_readable(client, names))
        is_confirmed = len(names) == 1 and _confirm_dismissed(client, names[0], yes=bulk["yes"])
        results = client.retry_runs(
            names,
            current_definition=bulk["current"],
            ignore_needs=bulk["ignore_needs"],
            downstream=bulk["downstream"],
            even_if_dismissed=is_confirmed,
            check=False,
        )
    show_results(ctx, settings, results, done="requeued")


def _confirm_dismissed(client: Client, name: str, *, yes: bool) -> bool:
    """Whether the run was dismissed. If so, the command ends unless the user wants it anyway."""
    run = next(_readable(client, [name]), None)
    if run is None or not run.dismissed or run.parent or not run.end_time:
        return False
    records = (f" {shown_dismissal(each)}" for each in run.dismissals if not each.part)
    _output.note(f"warning: {run.name} was dismissed{next(records, '')}")
    if not yes:
        refusal = "nothing was started: pass --yes to run dismissed work"
        _output.confirm("Run it anyway?", refusal=refusal)
    return True


def _is_retried(run: Run, bulk: dict[str, Any]) -> bool:
    is_cancelled = run.key_cancelled and not bulk["include_cancelled_keys"]
    return not (run.state == "SUCCEEDED" or run.superseded or run.dismissed or is_cancelled)


def _readable(client: Client, names: Iterable[str]) -> Iterator[Run]:
    for name in names:
        with contextlib.suppress(ApiError):  # The retry reports its own errors.
            yield client.get_run(name, with_archived=False)


def _note_outdated(runs: Iterable[Run]) -> None:
    """Warns if one of the first runs to retry has an earlier definition of its job."""
    ended = (run for run in islice(runs, OUTDATED_CHECKS_MAX) if run.end_time)
    if run := next((run for run in ended if run.outdated), None):
        _output.note(
            f"warning: the job has changed since {run.name} ran, and this retry uses the old "
            "definition; --current or tocsin job repair uses the new one"
        )


def _run_or_newest(client: Client, name: str) -> str:
    try:
        return resolve_run(client, name)
    except NotAllowed, NotFound:
        if is_job(name):
            raise
        return name  # It is refused by itself, and the other runs are still retried.


def _by_filter(names: Sequence[str], filter_: str | None, job: str) -> bool:
    """Whether the command selects runs with a filter rather than by name.

    Raises:
        click.UsageError: both or neither were given.
    """
    if bool(names) == (filter_ is not None):
        raise click.UsageError("give either run names or --filter")
    if filter_ is None and job:
        raise click.UsageError("--job needs a --filter; '*' selects all of its runs")
    if filter_ is not None and not filter_.strip():
        raise click.UsageError("--filter is empty; '*' selects all runs")
    return filter_ is not None
