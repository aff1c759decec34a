"""`tocsin run`: see, watch, wait for, cancel and retry runs."""

import sys
import time
from dataclasses import replace
from datetime import timedelta
from itertools import islice
from typing import Any, Literal

import click

from tocsin._convert.params import key_term
from tocsin._display import escape, params_text, shorten
from tocsin._specs.times import shown_elapsed, shown_instant
from tocsin.cli import _complete, _output
from tocsin.cli._attempts import last_error, snoozes
from tocsin.cli._json import as_json
from tocsin.cli._key_hint import suggest_param
from tocsin.cli._names import (
    check_exists,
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
from tocsin.cli._run_cancel_retry import cancel, retry
from tocsin.cli._run_export import export
from tocsin.cli._run_reschedule import reschedule
from tocsin.cli._runs import (
    READ_WITHIN_S,
    exit_code,
    has_derived_key,
    is_listing,
    output_of,
    print_chain,
    print_run,
    took,
    wait_for,
)
from tocsin.cli._values import DURATION, KEY, key_option
from tocsin.errors import ApiError, NotFound
from tocsin.types import ArchiveReach, Chain, Run, RunCause, RunState
lazy from tocsin.client import Client

LIST_LIMIT = 100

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


run.add_command(cancel)
run.add_command(export)
run.add_command(reschedule)
run.add_command(retry)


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

    If it follows another run through `after`, or has started any, its chain is shown too.

    \b
    Examples:
      tocsin run get hello/20261129T070000Z
      tocsin run get hello --key order-7
    """
    with settings.client() as client:
        found = read_run(client, name, key=key, stale=stale)
        if found.repeats is None and has_derived_key(found):
            found = client.get_run(found.name, stale_ok=stale, search_repeats=True)
        chain = _chain_of(client, found, stale=stale)

    def data() -> dict[str, Any]:
        return {**as_json(found), **({"chain": as_json(chain)} if chain else {})}

    def text() -> None:
        print_run(found)
        if chain:
            print_chain(chain)

    _output.show_object(settings, data, name=found.name, text=text)


def _chain_of(client: Client, found: Run, *, stale: bool) -> Chain | None:
    """None for a run that has no other step, or that has just been evicted."""
    try:
        chain = client.get_chain(found.name, stale_ok=stale)
    except NotFound:
        return None
    return chain if len(chain.steps) > 1 else None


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
@click.option(
    "--downstream",
    is_flag=True,
    help="Also wait for the runs that follow it through `after`. Print the first that did not "
    "succeed, or else the last.",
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
    downstream: bool,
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
        ended = wait_for(settings, client, name, timeout, downstream=downstream)
    _output.show_object(
        settings, lambda: as_json(ended), name=ended.name, text=lambda: print_run(ended)
    )
    if not ended.state.is_final:
        _output.note(f"{ended.name} has not ended")
    ctx.exit(exit_code(ended))


def _lateness(run: Run) -> timedelta | None:
    """From the due time to the next start; None before that. A repair moves the due time."""
    due = run.due_time
    delays = (each.start_time - due for each in run.attempts if each.start_time and due)
    return next((delay for delay in delays if delay >= timedelta(0)), None)
