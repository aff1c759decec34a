"""`tocsin run`: see, watch, wait for, cancel and retry runs."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from itertools import islice
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import click

from tocsin._convert.params import key_term
from tocsin._display import escape, params_text, shorten
from tocsin._losses import losses_json
from tocsin._specs import losses
from tocsin._specs.times import shown_elapsed, shown_instant
from tocsin.cli import _complete, _output
from tocsin.cli._attempts import last_error, snoozes
from tocsin.cli._json import as_json
from tocsin.cli._key_hint import suggest_param
from tocsin.cli._names import (
    check_exists,
    is_job,
    may_be_job,
    read_run,
    refuse_parent,
    resolve_run,
    suggesting_namespace,
)
from tocsin.cli._numbers import Whole
from tocsin.cli._options import (
    Settings,
    cluster_options,
    filter_option,
    global_options,
    labels_callback,
    partial_option,
    pass_settings,
    stale_option,
)
from tocsin.cli._output import Column
from tocsin.cli._reach import note_reach
from tocsin.cli._run_changes import BACKOFF_HINT, counted_runs, including, show_results, sweep
from tocsin.cli._run_export import export
from tocsin.cli._run_reschedule import reschedule
from tocsin.cli._runs import (
    READ_WITHIN_S,
    exit_code,
    is_listing,
    output_of,
    print_run,
    shown_dismissal,
    took,
    wait_for,
)
from tocsin.cli._values import DURATION, KEY, key_option
from tocsin.errors import ApiError, NotAllowed, NotFound
from tocsin.types import ArchiveReach, Run, RunCause, RunState

if TYPE_CHECKING:
    from tocsin.client import Client

Function = TypeVar("Function", bound=Callable[..., Any])

LIST_LIMIT = 100
OUTDATED_CHECKS_MAX = 50  # runs whose definition `retry` compares with their job's

_OUTPUT_ROLES = {"operator", "editor", "admin"}
_STATES = click.Choice([state.lower() for state in RunState][1:], case_sensitive=False)
_CAUSES = click.Choice([cause.lower() for cause in RunCause][1:], case_sensitive=False)
_NAME = click.argument("name", metavar="RUN|JOB", shell_complete=_complete.jobs_and_runs)

_PART_TERMS = ("part=", "host=", "parent=", "child=")  # with these, a filter matches parts


@click.group()
@global_options
def run() -> None:
    """List, watch, wait for, cancel, retry, reschedule and export runs.

    Run names have the form NAMESPACE/JOB/TIME, such as default/hello/20261129T070000Z. The
    namespace `default` can be omitted. Commands that read one run also accept a job name, which
    means its newest run.

    \b
    Examples:
      tocsin run watch
      tocsin run list hello --state failed
      tocsin run wait hello/20261129T070000Z --timeout 5m
    """


run.add_command(export)
run.add_command(reschedule)


@run.command("list", short_help="List runs, newest first.")
@click.argument("job", default="", shell_complete=_complete.jobs)
@click.option("--state", type=_STATES, help="Only runs in this state.")
@click.option("--cause", type=_CAUSES, help="Only runs with this cause.")
@click.option(
    "--queue", metavar="NAME", shell_complete=_complete.queues, help="Only runs in this queue."
)
@click.option(
    "--parent",
    "parent_run",
    metavar="RUN",
    help="List the parts or hosts of this run, or of a job's newest run.",
)
@click.option(
    "--param",
    "params",
    multiple=True,
    callback=labels_callback,
    metavar="NAME=VALUE",
    help="Only runs with this value of a parameter. Needs the operator role.  [repeatable]",
)
@click.option("--key", type=KEY, help="Only runs with this key. Needs the operator role.")
@filter_option("runs", "label.team=pay ended>=2026-11-29T07:00:00Z")
@click.option(
    "--sort",
    type=click.Choice(["created", "due"]),
    default="created",
    show_default=True,
    help="With due, list only the timers that have not started, the next one first.",
)
@click.option("--no-archived", is_flag=True, help="Leave out the runs that only the archive has.")
@stale_option
@click.option(
    "--limit",
    type=Whole(min=0),
    default=LIST_LIMIT,
    show_default=True,
    help="Maximum runs to list; 0 for all.",
)
@partial_option
@global_options
@pass_settings
def list_(
    settings: Settings,
    /,
    *,
    job: str,
    state: str | None,
    cause: str | None,
    queue: str | None,
    parent_run: str | None,
    params: dict[str, str],
    key: str | None,
    filter_: str,
    sort: Literal["created", "due"],
    no_archived: bool,
    stale: bool,
    limit: int,
) -> None:
    """List the runs of JOB, of a namespace (billing/), or of all jobs, newest first.

    \b
    Examples:
      tocsin run list
      tocsin run list hello -o json
      tocsin run list hello --sort due
      tocsin run list --state failed --limit 0
      tocsin run list billing/ --filter 'handler=report ended>=2026-11-29T07:00:00Z'
    """
    terms = {"state": state and state.upper(), "cause": cause and cause.upper(), "queue": queue}
    if any('"' in value for value in params.values()):
        raise click.UsageError("--param: a value with a double quote cannot be searched for")
    terms |= {f"param.{name}": f'"{value}"' for name, value in params.items()}
    wanted = " ".join(
        [
            *(f"{name}={value}" for name, value in terms.items() if value),
            *([key_term(key)] if key else []),
            filter_,
        ]
    ).strip()
    reaches: list[ArchiveReach] = []
    with settings.client() as client:
        parent = client._parent_of(job)
        if parent_run is not None:
            run = read_run(client, parent_run, stale=stale)
            parent, wanted = parent or run.job, f"parent={run.name} {wanted}".strip()
        with suggesting_namespace(client, parent, stale=stale):
            found = client.list_runs(
                parent=parent,
                filter=wanted,
                stale_ok=stale,
                with_archived=not no_archived,
                on_reach=reaches.append,
                sort=sort,
            )
            runs = list(islice(found, limit + 1) if limit else found)
        if not runs:
            check_exists(client, parent, stale=stale)
            if key and "/" in parent:
                suggest_param(client, parent, key, stale=stale)
            if "text=" in wanted and not any(term in wanted for term in _PART_TERMS):
                _output.note("note: parts were not searched; to find one, use --filter part=NAME")
    if limit and len(runs) > limit:
        runs = runs[:limit]
        _output.note(
            f"showing the {'next' if sort == 'due' else 'newest'} {limit}: --limit 0 shows all"
        )
    # Usually DUE repeats the scheduled time, but not for a backfill or a run that `after` started.
    differs = any(run.nominal_time not in (None, run.due_time) for run in runs)
    _output.show_list(
        settings,
        runs,
        [
            Column("RUN", lambda run: run.name),
            *([Column("KEY", _key)] if any(run.key for run in runs) else []),
            Column("FOR", lambda run: shown_instant(run.nominal_time), wide=not differs),
            Column(
                "STATE",
                lambda run: (
                    run.state
                    + " (snoozed)" * run.snoozed
                    + " (listing)" * is_listing(run)
                    + " (partial)" * bool(run.only)
                    + " (archived)" * run.archived
                ),
            ),
            Column("ATTEMPTS", _attempts, right=True),
            Column(
                "COVERS",
                lambda run: _output.lower_bound(run.covers_count) if run.covers_count else "-",
                right=True,
            ),
            Column("DUE", lambda run: shown_instant(run.due_time)),
            Column("LATE", lambda run: shown_elapsed(_lateness(run)), right=True),
            Column("TOOK", lambda run: shown_elapsed(took(run)), right=True),
            Column("PARAMS", _params, wide=not any(run.params for run in runs)),
            Column("WHY", _why),
            Column("WORKER", lambda run: _last(run, "worker_id"), wide=True),
            Column("TOKEN", lambda run: _last(run, "fencing_token"), right=True, wide=True),
            Column("HANDLER", lambda run: run.handler, wide=True),
            Column("QUEUE", lambda run: run.queue, wide=True),
        ],
        to_json=as_json,
        name=lambda run: run.name,
        empty="no timers" if sort == "due" else "no runs",
        spare=(
            *(() if any(run.covers_count > 1 for run in runs) else ("COVERS",)),
            "LATE",
            "ATTEMPTS",
            "TOOK",
            *(() if sort == "due" else ("DUE",)),
        ),
    )
    note_reach(reaches)


def _attempts(run: Run) -> str:
    """A parent has no attempts of its own."""
    if run.children is None:
        return f"{run.attempt_count}/{run.max_attempts}"
    return f"{run.children.retried_count} retried" if run.children.retried_count else "-"


def _why(run: Run) -> str:
    error = shorten(last_error(run), 120) if run.state is RunState.RETRY_WAIT else ""
    parts = run.state_reason, snoozes(run), error and f"last error: {error}", _stop_mark(run)
    return "; ".join(filter(None, (*parts, _late_error_mark(run)))) or "-"


def _late_error_mark(run: Run) -> str:
    details = run.attempts[-1].details if run.attempts else None
    return "an uncaught error followed" if details and details.late_error else ""


def _stop_mark(run: Run) -> str:
    details = run.attempts[-1].details if run.attempts else None
    if details is None or not details.signalled_by or run.state is not RunState.SUCCEEDED:
        return ""
    return f"it was asked to stop ({shorten(details.signalled_by, 20)})"


def _key(run: Run) -> str:
    return shorten(run.key, 60) or "-"


def _params(run: Run) -> str:
    return shorten(params_text(run.params), 60) or "-"


def _last(run: Run, field: str) -> str:
    """A field of the newest attempt."""
    return str(getattr(run.attempts[-1], field)) if run.attempts else "-"


@run.command(short_help="Show a run and its attempts.")
@_NAME
@key_option
@stale_option
@global_options
@pass_settings
def get(settings: Settings, /, *, name: str, key: str | None, stale: bool) -> None:
    """Show a run's state, why it is waiting or failed, and each attempt with its fencing token.

    \b
    Examples:
      tocsin run get hello/20261129T070000Z
      tocsin run get hello --key order-7
    """
    with settings.client() as client:
        found = read_run(client, name, key=key, stale=stale)
    _output.show_object(
        settings, lambda: as_json(found), name=found.name, text=lambda: print_run(found)
    )


@run.command("output", short_help="Print a run's output.")
@_NAME
@key_option
@stale_option
@global_options
@pass_settings
def output_(settings: Settings, /, *, name: str, key: str | None, stale: bool) -> None:
    """Print a shell command's output or an HTTP response body.

    For other handlers, prints the raw result. If the run has no result, prints the output,
    traceback or error of its last attempt.

    \b
    Examples:
      tocsin run output hello/20261129T070000Z
      tocsin run output hello/20261129T070000Z > report.txt
    """
    with settings.client() as client:
        found = read_run(client, name, key=key, stale=stale)
        refuse_parent(found)
        if (
            found.attempts
            and not found.result
            and not found.output_dropped
            and (role := _missing_role(client, found))
        ):
            _output.note(f"the output of {found.name} is hidden: reading it needs the role {role}")
            if settings.output == "json":
                empty = {"run": found.name, "output": ""}
                _output.show_object(settings, lambda: empty, name=found.name, text=lambda: None)
            return
    if found.output_dropped:
        raise click.ClickException(
            f"the output of {found.name} was dropped to stay within limits.total_outputs"
        )
    if reason := escape(found.result_error):
        raise click.ClickException(f"{found.name} succeeded, but its result is missing: {reason}")
    text, rest = output_of(found)
    error = found.attempts[-1].error if found.attempts else None
    if text is None and not found.result and error is not None:
        how = "snoozed" if found.snoozed else f"failed with {error.kind}"
        _output.note(f"{found.name} has no result; its last attempt {how}:")
        text = error.message
    details = found.attempts[-1].details if found.attempts else None
    if not found.result and details is not None and (details.output or details.traceback):
        text = details.output + details.traceback
        rest = {"output_truncated_bytes": details.output_truncated_bytes}
    if found.end_time is None and text is None and not found.result:
        _output.note(f"{found.name} has not ended, so there is no output yet")
    left_out = rest.get("output_truncated_bytes") or rest.get("body_truncated")
    if left_out:
        _output.note("the output was truncated")
    raw = found.result if text is None else text.encode(errors="replace")
    if settings.output == "json":
        data = {"run": found.name, "output": raw.decode(errors="backslashreplace")}
        _output.show_object(settings, lambda: data, name=found.name, text=lambda: None)
        return
    if sys.stdout.isatty():
        for line in _output.lines_of(raw.decode(errors="backslashreplace")):
            click.echo(line)
        return
    click.echo(raw, nl=bool(raw) and not raw.endswith(b"\n") and text is not None)


def _missing_role(client: Client, found: Run) -> str:
    """The role that the caller lacks to read a run's output; empty if it has it."""
    namespace = found.job.partition("/")[0]
    try:
        roles = [each.partition(":") for each in client.whoami().principal.roles]
    except ApiError:
        return ""
    held = {role for role, _, scope in roles if scope in ("", "*", namespace)}
    return f"operator:{namespace}" if "viewer" in held and not held & _OUTPUT_ROLES else ""


@run.command(short_help="Follow runs as they change.")
@click.argument("job", default="", shell_complete=_complete.jobs)
@click.option("--state", type=_STATES, help="Only runs in this state.")
@filter_option("runs", "queue=slow label.team=pay")
@click.option(
    "--count",
    type=Whole(min=1),
    metavar="N",
    help="Stop after N changes.  [default: continue until Ctrl-C]",
)
@click.option(
    "--from-revision",
    type=Whole(min=0),
    default=0,
    help="Show all changes after this revision, including finished runs.",
)
@global_options
@pass_settings
def watch(
    settings: Settings,
    /,
    *,
    job: str,
    state: str | None,
    filter_: str,
    count: int | None,
    from_revision: int,
) -> None:
    """Follow the runs of JOB, of a namespace (billing/), or of all jobs, until Ctrl-C.

    Prints the active runs, then one line for each change. After a leader change it resumes
    automatically; it may skip a run's intermediate states, but never a run. With -o json, prints
    one object per line.

    \b
    Examples:
      tocsin run watch
      tocsin run watch --state failed --filter 'queue=billing'
      tocsin run watch hello -o json | jq .state
    """
    left = count
    caught_up = from_revision > 0
    with settings.client() as client:
        parent = client._parent_of(job)
        check_exists(client, parent, terms=filter_)
        for changes in client.watch_runs(
            parent=parent,
            filter=f"state={state.upper()} {filter_}".strip() if state else filter_,
            from_revision=from_revision,
        ):
            for changed in changes.runs:
                if changed.state.is_final and not caught_up:
                    continue  # it ended before the watch began
                print_change(settings, changed)
                left = None if left is None else left - 1
                if left == 0:
                    return
            caught_up = caught_up or changes.caught_up
            if changes.leaderless:
                _output.note("no leader: still watching, but nothing changes until one is elected")


def print_change(settings: Settings, run: Run) -> None:
    """Prints one line of a watch."""
    newest = run.attempts[-1] if run.attempts else None
    when = run.end_time or (newest and (newest.end_time or newest.start_time)) or run.create_time
    parts = [
        shown_instant(when, milliseconds=True),
        f"{run.state:<10}",
        run.name,
        f"attempt {newest.number}/{run.max_attempts}" if newest else "",
        f"token {newest.fencing_token}" if newest else "",
        f"on {newest.worker_id}" if newest and newest.worker_id else "",
        f"covers {_output.lower_bound(run.covers_count)}" if run.covers_count > 1 else "",
        run.state_reason,
    ]
    _output.stream_object(
        settings, lambda: as_json(run), name=run.name, line="  ".join(filter(None, parts))
    )


@run.command(short_help="Wait for a run to finish.")
@_NAME
@key_option
@click.option(
    "--timeout",
    type=DURATION,
    metavar="DURATION",
    help="How long to wait.  [default: no limit]",
)
@cluster_options
@pass_settings
@click.pass_context
def wait(
    ctx: click.Context,
    settings: Settings,
    /,
    *,
    name: str,
    key: str | None,
    timeout: timedelta | None,
) -> None:
    """Wait for a run to finish.

    Exit codes: 0 succeeded, 10 failed, 11 cancelled, 12 not finished within --timeout, 5 no node
    returned the run within --timeout (at least 2s).

    \b
    Examples:
      tocsin run wait hello/20261129T070000Z --timeout 5m && echo done
    """
    if key is not None or may_be_job(name):
        began = time.monotonic()
        limit_s = settings.timeout_s if timeout is None else timeout.total_seconds()
        with replace(settings, timeout_s=max(limit_s, READ_WITHIN_S)).client() as client:
            try:
                name = resolve_run(client, name, key=key)
            except NotFound:
                name = resolve_run(client, name, key=key, archived=True)
        if timeout is not None:
            timeout = max(timedelta(), timeout - timedelta(seconds=time.monotonic() - began))
    with settings.client() as client:
        ended = wait_for(settings, client, name, timeout)
    _output.show_object(
        settings, lambda: as_json(ended), name=ended.name, text=lambda: print_run(ended)
    )
    if not ended.state.is_final:
        _output.note(f"{ended.name} has not ended")
    ctx.exit(exit_code(ended))


_NAMES = click.argument("names", nargs=-1, metavar="[RUN...]", shell_complete=_complete.runs)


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


@run.command(short_help="Cancel runs.")
@_NAMES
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


@run.command(short_help="Retry failed or cancelled runs.")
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
            yield client.get_run(name)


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
    except (NotAllowed, NotFound):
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


def _lateness(run: Run) -> timedelta | None:
    """From the due time to the next start; None before that. A repair moves the due time."""
    due = run.due_time
    delays = (each.start_time - due for each in run.attempts if each.start_time and due)
    return next((delay for delay in delays if delay >= timedelta(0)), None)
