"""`tocsin job update` and `edit`. Both send the job's etag, so they overwrite no other change."""

import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from shlex import quote
from typing import Any

import click

from tocsin._deploy.outlook import Outlooks
from tocsin._deploy.owners import edit_warnings
from tocsin._deploy.upstream import Upstreams
from tocsin._specs.job_builder import interval_warnings
from tocsin._specs.job_diff import difference_lines
from tocsin._specs.job_fields import FIELDS
from tocsin._specs.job_params import option_warnings
from tocsin._specs.job_patch import Patch
from tocsin._specs.job_words import dumped
from tocsin.cli import _complete, _output, _stranded
from tocsin.cli._files import BadInput
from tocsin.cli._json import as_json
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._schedule_notes import note_schedules
from tocsin.cli._sections import SectionedCommand
from tocsin.cli._values import usage_errors
from tocsin.cli.job import _outlook
from tocsin.cli.job._field_options import field_options
from tocsin.cli.job._flag_errors import flag_errors
from tocsin.cli.job._option_sections import option_sections
from tocsin.cli.job.export import exported, require_payload
from tocsin.cli.job.files import placed, read_jobs
from tocsin.errors import InvalidArgument
from tocsin.types import Job
lazy from tocsin.client import Client


@click.command(cls=SectionedCommand, sections=option_sections("--unset", "--dry-run"))
@click.argument("name", shell_complete=_complete.jobs)
@field_options(*(replace(field, default="") for field in FIELDS))
@click.option(
    "--unset",
    multiple=True,
    metavar="OPTION[.NAME]",
    help="Reset an option, such as jitter, or remove one entry, such as env.DEBUG.  [repeatable]",
)
@click.option("--dry-run", is_flag=True, help="Show the difference without storing anything.")
@global_options
@pass_settings
@usage_errors()
@flag_errors()
def update(
    settings: Settings,
    /,
    *,
    name: str,
    unset: Sequence[str],
    dry_run: bool,
    **options: Any,
) -> None:
    """Change only the given settings of a job, and show the difference.

    NAME=VALUE options add or change entries. Other repeatable options replace the list. A new
    schedule replaces the job's only one, or those of its own kind, and keeps their zone and bounds.

    \b
    Examples:
      tocsin job update billing/report --cron '0 3 * * *'
      tocsin job update hello --env LEVEL=debug --unset jitter --dry-run
    """
    patch = Patch(options, unset)
    with settings.client() as client:
        old = client.get_job(name)
        require_payload(old)
        upstreams = Upstreams(client, lambda text: _output.note(f"warning: {text}"))
        _store(
            settings,
            client,
            old,
            upstreams.of_job(patch.apply(old)),
            dry_run=dry_run,
        )
    for warning in (*interval_warnings(options), *option_warnings(options["params"])):
        _output.note(f"warning: {warning}")


@click.command()
@click.argument("name", shell_complete=_complete.jobs)
@global_options
@pass_settings
def edit(settings: Settings, /, *, name: str) -> None:
    """Open a job as YAML in $VISUAL or $EDITOR, then store it and show the difference.

    If the result is invalid, or the job has changed meanwhile, your text is kept in a file.

    \b
    Examples:
      tocsin job edit billing/report
    """
    with settings.client() as client:
        old = client.get_job(name)
        original = dumped(exported(client, old, full=False)).encode()
    with tempfile.NamedTemporaryFile(prefix="tocsin-", suffix=".yaml", delete=False) as file:
        file.write(original)
    path, stored = Path(file.name), False
    try:
        click.edit(filename=file.name)
        read = read_jobs(settings, [file.name], has_folder=False)
        with settings.client() as client:
            document, *others = placed(client, read).good
            if others or document.name != old.name:
                raise BadInput(f"the file must define only the job {old.name}")
            _store(
                settings,
                client,
                old,
                replace(document.job, etag=old.etag),
                dry_run=False,
            )
        stored = True
    except InvalidArgument as error:
        raise BadInput(f"{path}: {document.explain(str(error))}") from error
    finally:
        if stored or not path.exists() or path.read_bytes() in (original, b""):
            path.unlink(missing_ok=True)
        else:
            _output.note(
                f"your edit is saved; check it with: tocsin job diff -f {quote(file.name)}"
            )


def _store(settings: Settings, client: Client, old: Job, new: Job, *, dry_run: bool) -> None:
    applied = client.apply_job(new, validate_only=dry_run, refuse_mistakes=True)

    def show() -> None:
        verb = "would update" if dry_run else "updated"
        click.echo(f"{verb if applied.changed else 'no change to'} {old.name}")
        for line in difference_lines(old, applied.job):
            click.echo(_output.safe(line))

    _output.show_object(settings, lambda: as_json(applied.job), name=old.name, text=show)
    for warning in edit_warnings(old, applied.job) if applied.changed else ():
        _output.note(f"warning: {warning}")
    outlooks = Outlooks([applied])
    note_schedules(client, [applied.job], outlooks.stopped())
    _outlook.note_caveats(outlooks)
    _stranded.note_stranded(client, [applied], dry_run=dry_run)
