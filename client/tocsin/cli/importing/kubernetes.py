"""`tocsin import kubernetes`."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any

import click

from tocsin._imports.kubernetes import Target, translate
from tocsin._imports.kubernetes_files import FILE_BYTES_MAX, cron_jobs
from tocsin._imports.report import DEFINITIONS_MAX, Imported
from tocsin._input.documents import DocumentError
from tocsin._input.files import source_name
from tocsin.cli import _files, _output
from tocsin.cli._options import Settings
from tocsin.cli.importing import _shared


@click.command()
@click.argument("files", nargs=-1, required=True, metavar="PATH...")
@click.option(
    "--tz",
    type=_shared.ZONE,
    help="Time zone of the controller manager, for CronJobs without timeZone. Usually UTC.",
)
@_files.recursive_option
@_shared.import_options
def kubernetes(
    settings: Settings, /, *, files: tuple[str, ...], recursive: bool, **options: Any
) -> None:
    """Write job files for the CronJobs in Kubernetes manifests.

    PATH is a YAML or JSON file, a directory, or - for stdin. The jobs run on `tocsin worker
    kubernetes`. Without --queue, each Kubernetes namespace and service account gets its own queue.

    \b
    Examples:
      tocsin import kubernetes cronjobs.yaml --tz UTC --dry-run
      kubectl get cronjobs -A -o yaml | tocsin import kubernetes - --tz UTC --start +1h
    """
    found: list[tuple[Imported, Target]] = []
    others: Counter[str] = Counter()
    for file in _files.list_files(files, recursive=recursive).files:
        text = _files.read_text(file, "a manifest", FILE_BYTES_MAX)
        try:
            for manifest in cron_jobs(text, others):
                if len(found) == DEFINITIONS_MAX:
                    raise _files.BadInput(f"found more than {DEFINITIONS_MAX} CronJobs, the limit")
                found.append(translate(manifest, source_name(file), options["tz"]))
        except DocumentError as error:
            chart = "; if this is a Helm chart, import the output of `helm template`"
            message = f"{source_name(file)}: {error}{chart if '{{' in text else ''}"
            raise _files.BadInput(message) from None
    if others:
        kinds = ", ".join(f"{count} {kind}" for kind, count in others.most_common(10))
        _output.note(f"note: skipped objects that are not CronJobs: {kinds}")
    _qualify_names(found)
    notes = _worker_notes(found, options["queue"])
    _shared.finish(settings, "kubernetes", [each for each, _ in found], options, notes=notes)


def _qualify_names(found: list[tuple[Imported, Target]]) -> None:
    """Adds the namespace to a name that several namespaces use."""
    namespaces = defaultdict(set)
    for each, target in found:
        namespaces[each.name].add(target.namespace)
    for each, target in found:
        if len(namespaces[each.name]) > 1 and target.namespace:
            each.name = f"{target.namespace}/{each.name}"


def _worker_notes(found: list[tuple[Imported, Target]], queue: str | None) -> list[str]:
    targets = dict.fromkeys(target for each, target in found if each.verdict != "refused")
    if queue and len(targets) > 1:
        raise click.UsageError(
            "these CronJobs have different namespaces or service accounts, so one queue could run "
            "them in the wrong place; omit --queue, or import each group separately"
        )
    return [
        f"start a worker: tocsin worker kubernetes --queue {queue or target.queue} "
        f"{target.worker_options()} --in-cluster"
        for target in targets
    ]
