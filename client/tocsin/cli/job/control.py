"""`tocsin job trigger`."""

import re
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta

import click

from tocsin._deploy.workers import missing_worker
from tocsin._display import escape
from tocsin._quotas import PRIORITY_MAX
from tocsin._specs.payload import check_override
from tocsin._specs.relative_times import RelativeTime
from tocsin._specs.times import shown_instant
from tocsin._tracing import propagation
from tocsin.cli import _complete, _due_time, _output
from tocsin.cli._files import PAYLOAD
from tocsin.cli._json import as_json
from tocsin.cli._options import (
    Settings,
    global_options,
    labels_callback,
    pass_settings,
)
from tocsin.cli._runs import exit_code, print_run, wait_for
from tocsin.cli._values import DURATION, KEY, usage_errors
from tocsin.cli.job import _run_input
from tocsin.client import Client
from tocsin.errors import TocsinError
from tocsin.params import today_zone
from tocsin.types import Job, Run, RunState

_SCHEDULED_TIME = re.compile(
    rb"TOCSIN_(NOMINAL_TIME|COVERS_FROM|COVERS_TO)|\{\{\s*(nominal_time|covers_from|covers_to)\b"
)


def needed_by(client: Client, name: str) -> list[str]:
    """The jobs that a job needs. It serves only warnings, so a failed call yields none."""
    try:
        needs = client.get_job(name).needs
    except TocsinError:
        return []
    return [need if isinstance(need, str) else need.job for need in needs]


def _differences(client: Client, name: str) -> Iterator[str]:
    """What a triggered run of a job lacks, compared with a scheduled one."""
    try:
        job = client.get_job(name)
    except TocsinError:
        return
    if needed := ", ".join(each if isinstance(each, str) else each.job for each in job.needs):
        yield (
            f"a triggered run does not wait for {needed}; "
            "to run a scheduled time after its needs, use tocsin job backfill"
        )
    if (job.schedules or job.after) and _reads_its_time(job):
        own = job.name if job.schedules else "UPSTREAM_JOB"
        yield (
            "a triggered run has no scheduled time, so the job finds that empty; to try it with "
            f"one, use: tocsin job backfill {own} --from TIME --to TIME"
        )


def _reads_its_time(job: Job) -> bool:
    """A sync sets `latest_only: false` for a function that reads `ctx.nominal_time`."""
    takes_day = any(today_zone(param) is not None for param in job.params)
    return bool(_SCHEDULED_TIME.search(job.payload)) or (job.latest_only is False and not takes_day)


@click.command()
@click.argument("name", shell_complete=_complete.jobs)
@click.option(
    "--param",
    "params",
    multiple=True,
    callback=labels_callback,
    metavar="NAME=VALUE",
    help="Set a parameter that the job declares.  [repeatable]",
)
@click.option(
    "--arg",
    "args",
    multiple=True,
    callback=labels_callback,
    metavar="NAME=VALUE",
    help="Change one argument of the handler, and keep the others.  [repeatable]",
)
@click.option(
    "--env",
    multiple=True,
    callback=labels_callback,
    metavar="NAME=VALUE",
    help="Set one variable of the command, and keep the others.  [repeatable]",
)
@click.option(
    "--only",
    multiple=True,
    metavar="PART|HOST",
    help="Run only this part or host, and skip any listing of parts. Such a partial run starts no "
    "`after` job.  [repeatable]",
)
@click.option(
    "--again",
    is_flag=True,
    help="Run even though undone times have the same parts or date. That can repeat work.",
)
@click.option(
    "--ignore-pause",
    is_flag=True,
    help="Start this run although the job is paused, for example to try a fix.",
)
@click.option(
    "--priority",
    type=click.IntRange(0, PRIORITY_MAX),
    metavar="N",
    help="Priority of this run, from 0 (low) to 9 (high).  [default: the job's]",
)
@click.option(
    "--payload",
    type=PAYLOAD,
    metavar="JSON|@FILE",
    help="Replace the job's whole payload for this run; @- reads stdin.",
)
@_due_time.at_option
@click.option(
    "--delay", type=DURATION, metavar="DURATION", help="Run after this long, at most 366d."
)
@click.option(
    "--key",
    type=KEY,
    metavar="KEY",
    help="Your name for this timer, up to 256 characters. Replaces the key's waiting run.",
)
@click.option(
    "--keep-existing", is_flag=True, help="Leave the key's waiting run unchanged, if it has one."
)
@click.option(
    "--keep-unfinished",
    is_flag=True,
    help="Create no run if the key has one that is waiting, running or retrying. "
    "A later timer moves to this trigger's time.",
)
@click.option(
    "--request-id",
    metavar="ID",
    help="Unique id that names the run and makes this request safe to repeat.  [default: "
    "generated]",
)
@click.option(
    "--wait", is_flag=True, help="Wait for the run to finish; exit codes match `tocsin run wait`."
)
@click.option(
    "--wait-timeout",
    type=DURATION,
    metavar="DURATION",
    help="Time limit for --wait.  [default: no limit]",
)
@click.option(
    "--downstream",
    is_flag=True,
    help="With --wait, also wait for the runs that follow it through `after`.",
)
@global_options
@pass_settings
@click.pass_context
@usage_errors()
def trigger(
    ctx: click.Context,
    settings: Settings,
    /,
    *,
    name: str,
    params: Mapping[str, str],
    args: Mapping[str, str],
    env: Mapping[str, str],
    only: tuple[str, ...],
    again: bool,
    ignore_pause: bool,
    priority: int | None,
    payload: bytes | None,
    at: datetime | RelativeTime | None,
    delay: timedelta | None,
    key: str | None,
    keep_existing: bool,
    keep_unfinished: bool,
    request_id: str | None,
    wait: bool,
    wait_timeout: timedelta | None,
    downstream: bool,
) -> None:
    """Run a job now or later, regardless of its schedule, and print the run.

    The run has new idempotency keys, and runs every part of a job that has parts, except those
    that were dismissed for its day. A trigger is therefore refused while the job has undone times
    with the same parts or date, unless it has other input or --again. To finish work that failed,
    use `tocsin job repair`.

    \b
    Examples:
      tocsin job trigger hello
      tocsin job trigger hello --delay 2h
      tocsin job trigger hello --delay 2h --key order-7
      tocsin job trigger rotate-logs --only web1
      tocsin job trigger billing/report --param region=us --wait --wait-timeout 5m
    """
    if wait_timeout is not None and not wait:
        raise click.UsageError("--wait-timeout needs --wait")
    if downstream and not wait:
        raise click.UsageError("--downstream needs --wait")
    if keep_existing and key is None:
        raise click.UsageError("--keep-existing needs --key")
    if keep_unfinished and key is None:
        raise click.UsageError("--keep-unfinished needs --key")
    if keep_existing and keep_unfinished:
        raise click.UsageError("give --keep-existing or --keep-unfinished, not both")
    if at is not None and delay is not None:
        raise click.UsageError("give --at or --delay, not both")
    is_timer = at is not None or delay is not None
    if ignore_pause and (is_timer or keep_existing or keep_unfinished):
        raise click.UsageError(
            "--ignore-pause starts a new run now, so omit --at, --delay, --keep-existing and "
            "--keep-unfinished"
        )
    at, delay = _due_time.time_or_delay(at, delay)
    with settings.client() as client:
        arguments = {}
        if payload is not None or args:
            job = client.get_job(name)
            arguments = _run_input.arguments(job.payload if payload is None else payload, args)
            if payload is not None:
                check_override(job, payload)
                payload = _run_input.with_default_shell(job, payload)
                if keys := _run_input.dropped(job, payload):
                    _output.note(
                        f"warning: --payload drops the job's {escape(', '.join(keys))}; "
                        "to change single values, use --arg or --env"
                    )
        with propagation.from_environment():
            run: Run = client.trigger(
                name,
                payload=payload,
                request_id=request_id,
                at=at,
                delay=delay,
                params=params,
                args=arguments,
                env=env,
                only=only or None,
                key=key,
                keep_existing=keep_existing,
                keep_unfinished=keep_unfinished,
                again=again,
                ignore_pause=ignore_pause,
                priority=priority,
            )
        if run.repeated:
            _output.note(
                f"warning: this repeats request {request_id}, so no run was created; its run is "
                f"{run.state}. For a new run, use another --request-id"
            )
        elif run.kept and keep_unfinished:
            _output.note(f"kept the unfinished run of this key, which is {run.state}")
        elif run.replaced or run.kept:
            _output.note(f"{'kept' if run.kept else 'replaced'} the waiting run of this key")
            if run.replaced and payload is None and not (params or args or env):
                _output.note(
                    "note: any input that it had is replaced by the job's own; to change only "
                    "the time, use tocsin run reschedule JOB --key KEY"
                )
        if run.blocked_by:
            _output.note(
                f"warning: this run {run.state_reason}; a repair runs that one first, so if both "
                "do the same work, dismiss one of them"
            )
        if again and not (run.repeated or run.kept):
            _output.note("note: this run has new idempotency keys, so it repeats any finished work")
        if run.left_out_parts:
            _output.note(
                f"note: this run leaves out {', '.join(run.left_out_parts)}, dismissed for that "
                "day; to run such a part, name it with --only"
            )
        if run.held:
            _output.note(_waits_for_resume(run, is_timer=is_timer))
        _due_time.warn_if_past(at, run)
        shows_due_time = run.state is RunState.PENDING if run.kept else is_timer
        if run.due_time and not run.end_time and shows_due_time:
            _output.note(f"due at {shown_instant(run.due_time)}")
        for warning in _differences(client, run.job):
            _output.note(f"warning: {warning}")
        if not run.end_time and (missing := missing_worker(client, run)):
            _output.note(missing)
        if wait:
            _output.note(f"waiting for {run.name}")
            run = wait_for(settings, client, run.name, wait_timeout, downstream=downstream)
    _output.show_object(
        settings,
        lambda: as_json(run),
        name=run.name,
        text=lambda: print_run(run) if wait else click.echo(run.name),
    )
    if wait:
        ctx.exit(exit_code(run))


def _waits_for_resume(run: Run, *, is_timer: bool) -> str:
    warning = f"warning: job {run.job} is paused, so this run does not start before it is resumed"
    if is_timer:
        return warning
    # A second trigger would do the work twice, so the advice first cancels this run.
    return f"{warning}; to run it now, cancel it, and trigger the job with --ignore-pause"
