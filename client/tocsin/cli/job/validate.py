"""`tocsin job validate`: checks job files without a cluster, by the node's own rules."""

from collections.abc import Sequence

import click

from tocsin._deploy.related import Related
from tocsin._deploy.stranded import grouped
from tocsin._input.tree import Fault
from tocsin._specs.job_documents import BadDocuments
from tocsin.cli import _output
from tocsin.cli._bridge import checked_config, offline_warnings, preview_offline, validate_job
from tocsin.cli._files import BadInput, list_files
from tocsin.cli._needs_node import need_node
from tocsin.cli._options import Settings, config_option, output_option, pass_settings
from tocsin.cli._schedule_notes import print_notes
from tocsin.cli.job.files import files_option, read_files


@click.command()
@files_option
@config_option
@output_option
@pass_settings
def validate(
    settings: Settings,
    /,
    *,
    paths: Sequence[str],
    var: Sequence[str],
    var_file: Sequence[str],
    recursive: bool,
) -> None:
    """Check job files without contacting a cluster. Exits with 2 if any is invalid.

    Limits are the defaults unless you pass --config. To check grants, quotas, calendars and
    upstream jobs as well, use `tocsin job apply --dry-run`.

    \b
    Examples:
      tocsin job validate -f jobs/
    """
    need_node("tocsin job validate")
    config = checked_config(settings.config) if settings.config else None
    read = read_files(list_files(paths, recursive=recursive).files, var, var_file)
    faults = list(read.faults)
    for document in read.good:
        try:
            validate_job(document.job, config)
        except ValueError as error:
            faults.append(Fault(document.where, document.explain(str(error))))
    if faults:
        raise BadInput(BadDocuments(faults).format_message())
    print_notes(lambda schedule: preview_offline([schedule]), (each.job for each in read.good))
    related = Related(read.good)
    found = (
        (each.name, offline_warnings(each.job, related.of(each), config)) for each in read.good
    )
    for line in grouped(found):
        _output.note(f"warning: {line}")
    _output.show_list(
        settings,
        [document.name for document in read.good],
        [_output.Column("JOB", str), _output.Column("RESULT", lambda _: "valid")],
        to_json=lambda name: {"name": name},
        name=str,
        empty="no jobs",
    )
