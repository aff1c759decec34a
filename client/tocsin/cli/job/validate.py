"""`tocsin job validate`, and previews without a cluster. Both use the node's own rules."""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from datetime import UTC, datetime
from types import ModuleType

import click

from tocsin import _convert
from tocsin._input.files import source_name
from tocsin._input.tree import Fault
from tocsin._specs.job_documents import FILE_BYTES_MAX, BadDocuments, read_what_is_good
from tocsin.cli import _output
from tocsin.cli._files import BadInput, list_files, read_text, warn
from tocsin.cli._needs_node import need_node
from tocsin.cli._options import Settings, config_option, output_option, pass_settings
from tocsin.cli._schedule_notes import print_notes
from tocsin.cli.job.files import files_option
from tocsin.cli.node import checked_config
from tocsin.schedule import Schedule
from tocsin.types import Preview


@click.command(short_help="Check job files without a cluster.")
@files_option
@config_option
@output_option
@pass_settings
def validate(settings: Settings, /, *, paths: Sequence[str], recursive: bool) -> None:
    """Check job files without contacting a cluster. Exits with 2 if any is invalid.

    Limits are the defaults unless you pass --config. To check grants, quotas, calendars and
    upstream jobs as well, use `tocsin job apply --dry-run`.

    \b
    Examples:
      tocsin job validate -f jobs/
    """
    offline = _offline("tocsin job validate")
    config = checked_config(settings.config) if settings.config else None
    files = list_files(paths, recursive=recursive).files
    read = read_what_is_good(
        {source_name(name): read_text(name, "a job file", FILE_BYTES_MAX) for name in files}
    )
    warn(read.warnings)
    faults = list(read.faults)
    for document in read.good:
        try:
            offline.validate(_convert.to_job(document.job), config)
        except ValueError as error:
            faults.append(Fault(document.where, document.explain(str(error))))
    if faults:
        raise BadInput(BadDocuments(faults).format_message())
    print_notes(lambda schedule: preview_offline([schedule]), (each.job for each in read.good))
    _output.show_list(
        settings,
        [document.name for document in read.good],
        [_output.Column("JOB", str), _output.Column("RESULT", lambda _: "valid")],
        to_json=lambda name: {"name": name},
        name=str,
        empty="no jobs",
    )


def preview_offline(
    schedules: Sequence[Schedule], after: datetime | None = None, count: int = 1
) -> Preview:
    """Like `Client.preview`, with this machine's clock and installed time zone database."""
    now = datetime.now(UTC)
    try:
        response = _offline("a preview without a cluster").preview_schedules(
            [_convert.to_schedule(each) for each in schedules],
            now_ms=int(now.timestamp() * 1000),
            after_ms=int((after or now).timestamp() * 1000),
            count=count,
        )
    except ValueError as error:
        raise BadInput(str(error)) from error
    return _convert.from_preview(response)


def _offline(purpose: str) -> ModuleType:
    need_node(purpose)
    return importlib.import_module("tocsin_node.service.jobs.offline")
