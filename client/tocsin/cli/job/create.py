"""`tocsin job create`."""

from datetime import UTC, datetime
from typing import Any

import click

from tocsin._deploy.owners import edit_warnings
from tocsin._deploy.past import past_times
from tocsin._deploy.upstream import Upstreams
from tocsin._deploy.workers import missing_worker
from tocsin._owner_labels import USER, with_owner
from tocsin._specs.job_builder import build_job, interval_warnings
from tocsin._specs.job_diff import difference_lines, stored_job
from tocsin._specs.job_fields import (
    FIELDS,
)
from tocsin._specs.job_params import option_warnings
from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output, _stranded
from tocsin.cli._json import as_json
from tocsin.cli._options import (
    Settings,
    global_options,
    pass_settings,
)
from tocsin.cli._schedule_notes import note_schedules
from tocsin.cli._sections import SectionedCommand
from tocsin.cli._values import usage_errors
from tocsin.cli.job import _past
from tocsin.cli.job._field_options import field_options
from tocsin.cli.job._flag_errors import flag_errors
from tocsin.cli.job._option_sections import option_sections
from tocsin.cli.job._summary import (
    summary,
)
from tocsin.types import (
    Applied,
    Job,
    OverlapPolicy,
)


@click.command(cls=SectionedCommand, sections=option_sections("--update", "--dry-run"))
@click.argument("name", shell_complete=_complete.jobs)
@field_options(*FIELDS)
@click.option("--update", is_flag=True, help="Replace the job's definition if it already exists.")
@click.option("--dry-run", is_flag=True, help="Validate without storing anything.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask if the time of --at is long past.")
@global_options
@pass_settings
@usage_errors()
@flag_errors()
def create(settings: Settings, /, *, name: str, **options: Any) -> None:
    """Create a job that runs a command, an HTTP request or a handler.

    A job without a schedule runs only when triggered. --update replaces the whole definition, so
    omitted options return to their defaults. To keep them, use `tocsin job update`.

    \b
    Examples:
      tocsin job create hello --every 5s --command 'echo hi'
      tocsin job create billing/report --cron '30 2 * * *' --tz Europe/Berlin \\
          --handler report --payload '{"region": "eu"}' --max-attempts 5
      tocsin job create ping --every 5m --url 'https://example.com/ping?run={{run}}' \\
          --body '{"at": "{{nominal_time}}"}' --header Content-Type=application/json
      tocsin job create once --at 'tomorrow 09:00' --command 'date >> /tmp/out' --update
    """
    definition = build_job(name, options)
    if definition.notify is not None:
        definition = with_owner(definition, USER)
    dry_run: bool = options["dry_run"]
    concurrent = OverlapPolicy.ALLOW, OverlapPolicy.PER_KEY, OverlapPolicy.IN_ORDER
    overlaps = definition.overlap_policy in concurrent or "{{param." in definition.concurrency_key
    if definition.max_concurrent_runs > 1 and not overlaps:
        _output.note(
            f"warning: --max-concurrent {definition.max_concurrent_runs} has no effect "
            "without --overlap allow, per_key or in_order: the job runs one run at a time"
        )
    with settings.client() as client:
        definition = Upstreams(client, _warn).of_job(definition)
        old = stored_job(client, name) if options["update"] else None
        past = [] if old or dry_run or options["yes"] else _past.to_confirm([definition])
        if past:
            # An error comes before the question.
            client.create_job(definition, validate_only=True, refuse_mistakes=True)
            _past.confirm(past)
        if options["update"]:
            applied = client.apply_job(definition, validate_only=dry_run, refuse_mistakes=True)
            stored = applied.job
            for warning in edit_warnings(old, stored) if old and applied.changed else ():
                _warn(warning)
            verb = "create" if applied.created else "update" if applied.changed else ""
        else:
            stored = client.create_job(definition, validate_only=dry_run, refuse_mistakes=True)
            applied, verb = Applied(job=stored, created=True, changed=True), "create"
        _stranded.note_stranded(client, [applied], dry_run=dry_run)
        note_schedules(client, [stored])
        missing = "" if dry_run else missing_worker(client, stored)
    done = f"would {verb}" if dry_run else f"{verb}d"
    sentence = f"{done} {stored.name}" if verb else f"no change to {stored.name}"
    _output.show_object(
        settings,
        lambda: as_json(stored),
        name=stored.name,
        text=lambda: click.echo(
            f"{sentence}: {summary(stored)}{_at_once(stored) if verb == 'create' else ''}"
        ),
    )
    if old is not None and verb == "update":
        for line in difference_lines(old, stored):
            _output.note(line)
        _output.note("--update resets omitted options; tocsin job update keeps them")
    for warning in (*interval_warnings(options), *option_warnings(options["params"])):
        _output.note(f"warning: {warning}")
    if missing:
        _output.note(missing)


def _warn(text: str) -> None:
    _output.note(f"warning: {text}")


def _at_once(job: Job) -> str:
    """A note for a new job whose `at` time was already in the past."""
    created = job.create_time or datetime.now(UTC)  # a dry run has no creation time
    past = past_times(job, created)
    if job.create_time != job.update_time or not past or job.exclusions:
        return ""
    return f"; {shown_instant(max(past))} is in the past, so it is due immediately"
