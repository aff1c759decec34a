"""`tocsin job audit` and `tocsin job explain`: check the ledger, and explain an occurrence.

The cluster does the analysis. This module prints it.
"""

import contextlib
import re
from datetime import UTC, datetime, timedelta

import click

from tocsin._display import summary
from tocsin._specs.relative_times import RelativeTime, parse_time, resolve_time
from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output, _problems
from tocsin.cli._json import as_json
from tocsin.cli._names import read_run
from tocsin.cli._options import Settings, global_options, pass_settings, stale_option
from tocsin.cli._output import Column
from tocsin.cli._periods import by_job, range_options
from tocsin.cli._values import Parsed, usage_errors
from tocsin.errors import InvalidArgument, NotFound
from tocsin.schedule import Cron
from tocsin.types import (
    AuditFault,
    Explanation,
    ExplanationStep,
    Job,
    JobAudit,
    OccurrenceOutcome,
    Run,
)
lazy from tocsin.client import Client

FAULT_EXIT_CODE = 4
UNSUCCESSFUL_SHOWN = 20

_JOB = re.compile(r"[a-z0-9._-]+/[a-z0-9._-]+")  # NAMESPACE/JOB, which also matches JOB/RUN
_SCHEDULED_RUN = re.compile(r".+/[0-9]{8}T[0-9]{6}Z")


@click.command()
@click.argument("name", required=False, default="", shell_complete=_complete.jobs)
@range_options(
    "Audit occurrences after this time; a date means each job's day.  [default: as far "
    "back as can be recomputed]"
)
@stale_option
@global_options
@pass_settings
@click.pass_context
def audit(
    ctx: click.Context,
    settings: Settings,
    /,
    *,
    name: str,
    from_time: datetime | None,
    to_time: datetime | None,
    stale: bool,
) -> None:
    """Recompute schedules and check that the ledger has exactly one outcome per occurrence.

    NAME is an existing job, or a namespace with a trailing slash. Without it, all jobs are audited.
    Each occurrence is checked against the job version in effect at the time. Exits with 4 if an
    outcome is missing, duplicated or unexpected, or if croniter computes different local times.
    Also counts the results, including those of evicted runs. A failed run is not a fault.

    \b
    Examples:
      tocsin job audit billing/report
      tocsin job audit billing/
      tocsin job audit --from 2026-11-01
    """
    with settings.client() as client:
        parent = client._parent_of(name)
        whole, periods = (from_time, to_time), by_job()
        audits = list[JobAudit]()
        for period in {whole, *periods.values()}:
            found = client.audit_jobs(parent, *period, stale_ok=stale)
            audits += (each for each in found if periods.get(each.name, whole) == period)
        audits.sort(key=lambda each: each.name)
    if name and not audits:
        raise NotFound(f"no job to audit in namespace {parent}", reason="JOB_NOT_FOUND")
    _output.show_list(
        settings,
        audits,
        [
            Column("JOB", lambda item: item.name),
            Column("AFTER", lambda item: shown_instant(item.from_time)),
            Column("UP TO", lambda item: shown_instant(item.through_time)),
            Column("TIMES", lambda item: str(item.occurrence_count), right=True),
            Column("FAULTS", lambda item: str(item.fault_count), right=True),
            Column("SUCCEEDED", lambda item: str(item.succeeded_count), right=True),
            Column("FAILED", lambda item: str(item.failed_count), right=True),
            Column("CANCELLED", lambda item: str(item.cancelled_count), right=True),
        ],
        to_json=as_json,
        name=lambda item: item.name,
        empty="no job to audit",
        spare=("AFTER", "UP TO", "CANCELLED", "SUCCEEDED"),
    )
    for item in audits:
        for reason in item.not_cross_checked:
            _output.note(f"{item.name}: not cross-checked: {reason}")
        for note in item.gap_notes:
            _output.note(f"warning: {item.name}: {note}")
        if item.unknown_result_count:
            _output.note(f"{item.name}: results no longer known: {item.unknown_result_count}")
    if len(audits) == 1 and settings.output in ("table", "wide"):
        _print_unsuccessful(audits[0])
        if not (audits[0].occurrence_count or audits[0].gap_count):
            command = f"tocsin run list {audits[0].name}"
            _output.note(f"no scheduled times in this range; for other runs: {command}")
    faults = sum(item.fault_count for item in audits)
    if not faults:
        return
    if settings.output in ("table", "wide"):
        for item in audits:
            _print_faults(item)
    _output.note(f"{faults} faults: the ledger does not match the schedules")
    ctx.exit(FAULT_EXIT_CODE)


def _print_unsuccessful(item: JobAudit) -> None:
    shown = item.unsuccessful[:UNSUCCESSFUL_SHOWN]
    for each in shown:
        click.echo(f"{shown_instant(each.time)}: {each.result}")
    if more := item.failed_count + item.cancelled_count - len(shown):
        _output.note(f"and {more} more; use --from to see later ones")


def _print_faults(item: JobAudit) -> None:
    for fault in item.faults:
        click.echo(_output.safe(f"{item.name}: {_fault_words(fault)}"))
    if item.fault_count > len(item.faults):
        _output.note(f"{item.name}: and {item.fault_count - len(item.faults)} more")


def _fault_words(fault: AuditFault) -> str:
    span = shown_instant(fault.from_time)
    if fault.to_time != fault.from_time:
        span += f" to {shown_instant(fault.to_time)}"
    return f"{fault.kind} {span}: {fault.message}"


@click.command()
@click.argument("name", metavar="JOB|RUN", shell_complete=_complete.jobs_and_runs)
@click.argument("time", type=Parsed("time", parse_time), required=False)
@stale_option
@global_options
@pass_settings
def explain(
    settings: Settings, /, *, name: str, time: datetime | RelativeTime | None, stale: bool
) -> None:
    """Explain why JOB did or did not run at TIME, or what happened to RUN.

    TIME defaults to the last processed occurrence. It is an instant such as 2026-11-29T02:30:00Z
    or, without an offset, a local time in the zone of the job's cron schedule. A time of day such
    as 18:30 means the most recent one, and `now` the last occurrence. The output shows, by log
    index, the job version, any DST adjustment, the outcome, each lease and its token, rejected
    reports, and the leader. If the job is blocked now, the output starts with the cause.

    \b
    Examples:
      tocsin job explain billing/report 2027-03-14T02:30
      tocsin job explain billing/report 02:30
      tocsin job explain hello 2026-11-29T07:00:05Z -o json
      tocsin job explain hello/20261129T070005Z
    """
    with settings.client() as client:
        if isinstance(time, RelativeTime):
            time = recent_time(client, name, time, stale=stale)
        run = _run_named(client, name, stale=stale) if time is None and "/" in name else None
        if run is not None and (run.nominal_time is None or run.upstream):
            found = [_story_of(run)]
        elif run is not None and run.nominal_time is not None:
            found = client.explain(run.job, run.nominal_time, stale_ok=stale)
        elif time is None and _SCHEDULED_RUN.fullmatch(name):
            found = _evicted_story(client, name, stale=stale)
        else:
            with contextlib.suppress(NotFound):  # reported below
                _print_problems(settings, job := client.get_job(name, stale_ok=stale))
                if job.fixed_delay and time is None:
                    run = read_run(client, job.name, stale=stale)
            if time is None and run is None:
                ranges = client.list_occurrences(name, stale_ok=stale)
                if not ranges:
                    raise click.UsageError(
                        f"no occurrences recorded yet for {name}: give a TIME or a RUN"
                        + _newest_run_advice(client, name, stale=stale)
                    )
                time = ranges[-1].to_time
            found = client.explain(name, time, stale_ok=stale) if time else []
            found += [_story_of(run)] if run else []
    if settings.output in ("table", "wide"):
        for number, story in enumerate(found):
            if number:
                click.echo()
            _print_story(story)
        return
    _output.show_list(
        settings,
        found,
        [],
        to_json=as_json,
        name=lambda story: story.run or shown_instant(story.time),
        empty="",
    )


def _newest_run_advice(client: Client, name: str, *, stale: bool) -> str:
    with contextlib.suppress(NotFound):
        for run in client.list_runs(client.get_job(name, stale_ok=stale).name, stale_ok=stale):
            return f"; for the newest run, use tocsin job explain {run.name}"
    return ""


def recent_time(client: Client, name: str, time: RelativeTime, *, stale: bool) -> datetime:
    now = datetime.now(UTC)
    if time.when == timedelta():
        ranges = client.list_occurrences(name, stale_ok=stale)
        return ranges[-1].to_time if ranges else now.replace(microsecond=0)
    job = client.get_job(name, stale_ok=stale)
    zone = next((each.time_zone for each in job.schedules if isinstance(each, Cron)), job.day_zone)
    with usage_errors():
        return resolve_time(time, zone or "UTC", option="TIME", backwards=True)


def _print_problems(settings: Settings, job: Job) -> None:
    for label, text in _problems.fields(job):
        if settings.output in ("table", "wide"):
            click.echo(_output.safe(f"{label}: {text}"))
        else:
            _output.note(f"{label}: {text}")


def _run_named(client: Client, name: str, *, stale: bool) -> Run | None:
    try:
        return client.get_run(name, stale_ok=stale)
    except InvalidArgument:
        return None  # not a run name, so it is NAMESPACE/JOB
    except NotFound:
        if _JOB.fullmatch(name) or _SCHEDULED_RUN.fullmatch(name):
            return None
        raise


def _evicted_story(client: Client, name: str, *, stale: bool) -> list[Explanation]:
    """What the ledger knows of a scheduled run. Raises NotFound if there never was such a run."""
    job, _, time = name.rpartition("/")
    with contextlib.suppress(ValueError, InvalidArgument, NotFound):
        found = client.explain(job, datetime.fromisoformat(time), stale_ok=stale)
        if any(story.run_evicted and story.run.endswith(name) for story in found):
            return found
    raise NotFound(f"no run {name}", reason="RUN_NOT_FOUND")


def _story_of(run: Run) -> Explanation:
    """Explains a run that no schedule created. A lease's token is its grant's log index."""
    cause = (
        f"after run {run.upstream}" if run.upstream else f"by {run.cause.lower()}".replace("_", " ")
    )
    steps = [_step("run", f"run {run.name} was created {cause}", time=run.create_time)]
    for attempt in run.attempts:
        token = attempt.fencing_token
        text = f"granted to worker {attempt.worker_id} as attempt {attempt.number}"
        steps.append(_step("grant", text, index=token, time=attempt.start_time, token=token))
        if attempt.end_time is not None:
            text = f"attempt {attempt.number} ended: {attempt.outcome}"
            if attempt.error is not None:
                text += f", {summary(str(attempt.error))}"
            steps.append(_step("attempt", text, time=attempt.end_time, token=token))
    if run.refused_report_count:
        text = f"reports refused because their lease had ended: {run.refused_report_count}"
        steps.append(_step("refused", text))
    why = f": {run.state_reason}" if run.state_reason else ""
    if run.state.is_final:
        steps.append(_step("end", f"the run ended as {run.state}{why}", time=run.end_time))
    else:
        steps.append(_step("wait", f"the run is {run.state}{why}", index=run.revision))
    made = run.create_time or datetime.fromtimestamp(0, UTC)
    outcome = OccurrenceOutcome.RUN
    return Explanation(time=made, is_nominal=False, outcome=outcome, run=run.name, steps=steps)


def _step(
    kind: str, text: str, *, index: int = 0, time: datetime | None = None, token: int = 0
) -> ExplanationStep:
    return ExplanationStep(kind=kind, text=text, log_index=index, time=time, fencing_token=token)


def _print_story(story: Explanation) -> None:
    outcome = story.outcome if story.outcome != "UNKNOWN" else "no outcome recorded"
    if not story.is_nominal:
        outcome = f"run {story.run}" if story.run else "no nominal time"
    click.echo(_output.safe(f"{shown_instant(story.time)}: {outcome}"))
    _output.table(
        ["LOG INDEX", "TIME", "WHAT"],
        [
            [
                str(step.log_index or "-"),
                shown_instant(step.time) if step.time else "-",
                step.text + (f" [token {step.fencing_token}]" if step.fencing_token else ""),
            ]
            for step in story.steps
        ],
        right=[True, False, False],
    )
