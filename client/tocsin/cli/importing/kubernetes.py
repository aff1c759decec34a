"""`tocsin import kubernetes`."""

import contextlib
import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from tocsin._imports import kubernetes_handover, kubernetes_worker
from tocsin._imports.job_files import job_names
from tocsin._imports.kubernetes import NAMESPACE, Target, account_of, translate
from tocsin._imports.kubernetes_files import FILE_BYTES_MAX, cron_jobs
from tocsin._imports.kubernetes_origin import SOURCE, Origin, duplicates, origin_of
from tocsin._imports.report import DEFINITIONS_MAX, Imported, Refusal
from tocsin._input.documents import BadSyntax, DocumentError
from tocsin._input.files import FileError, folder_entries, read_text, source_name
from tocsin._specs import job_documents
from tocsin._specs.errors import SpecError
from tocsin.cli import _files, _output
from tocsin.cli._options import Settings
from tocsin.cli._values import Parsed
from tocsin.cli.importing import _shared
from tocsin.types import Job
from tocsin.workers.kubernetes_payload import KubernetesPayloadError, read_template
from tocsin.workers.kubernetes_queues import Placement

WORKER_FILE = "worker.yaml"
COMMANDS_MAX = 3  # With more queues, the notes name only the shared worker.

Found = list[tuple[Imported, Target]]


def _namespace(text: str) -> str:
    if not NAMESPACE.fullmatch(text):
        raise SpecError("use up to 63 lower-case letters, digits and hyphens")
    return text


@click.command()
@click.argument("files", nargs=-1, required=True, metavar="PATH...")
@click.option(
    "--tz",
    type=_shared.ZONE,
    help="Time zone of the controller manager, for CronJobs without timeZone. Usually UTC.",
)
@click.option(
    "--kube-namespace",
    type=Parsed("name", _namespace),
    help="Kubernetes namespace of the CronJobs that name none.",
)
@click.option(
    "--prefix-namespace",
    is_flag=True,
    help="Begin every job name with its Kubernetes namespace, not only names that several use.",
)
@_files.recursive_option
@_shared.import_options
def kubernetes(
    settings: Settings,
    /,
    *,
    files: tuple[str, ...],
    kube_namespace: str | None,
    prefix_namespace: bool,
    recursive: bool,
    **options: Any,
) -> None:
    """Write job files for the CronJobs in Kubernetes manifests.

    PATH is a YAML or JSON file, a directory, or - for stdin. The jobs run on `tocsin worker
    kubernetes`. Without --queue, each Kubernetes namespace and service account gets its own queue.
    The import also writes the manifests of one worker for all of them.

    \b
    Examples:
      tocsin import kubernetes cronjobs.yaml --tz UTC --dry-run
      kubectl get cronjobs -A -o yaml | tocsin import kubernetes - --tz UTC --start +1h
      helm template shop ./chart | tocsin import kubernetes - --tz UTC --kube-namespace prod
    """
    skipped = _shared.SkippedFiles(named=files, is_partial=options["partial"])
    paths = _files.list_files(files, recursive=recursive, unreadable=skipped.add).files
    found = _read(paths, options["tz"], kube_namespace or "", skipped)
    accepted = [(each, target) for each, target in found if each.verdict != "refused"]
    queue = options["queue"]
    if queue and len({target for _, target in accepted}) > 1:
        raise click.UsageError(
            "these CronJobs have different namespaces or service accounts, so one queue could run "
            "them in the wrong place; omit --queue, or import each group separately"
        )
    _flag_unplaced(accepted, has_queue=bool(queue), needs_namespace=prefix_namespace)
    _qualify_names(found, always=prefix_namespace)
    notes, extra_files = _worker(found, options)
    _shared.finish(
        settings,
        SOURCE,
        [each for each, _ in found],
        options,
        notes=notes,
        skipped=skipped,
        extra_files=extra_files,
        shell_functions=kubernetes_handover.SHELL_FUNCTIONS,
    )


def _read(
    paths: Sequence[str], zone: str | None, namespace: str, skipped: _shared.SkippedFiles
) -> Found:
    """A file with an error is left out whole."""
    found: Found = []
    others: Counter[str] = Counter()
    for path in paths:
        text, before, kinds = "", len(found), Counter[str]()
        try:
            text = read_text(path, "a manifest", FILE_BYTES_MAX)
            for manifest in cron_jobs(text, kinds):
                if len(found) == DEFINITIONS_MAX:
                    raise _files.BadInput(f"found more than {DEFINITIONS_MAX} CronJobs, the limit")
                found.append(translate(manifest, source_name(path), zone, namespace))
            others += kinds
        except FileError as error:
            skipped.add(path, error.reason)
        except DocumentError as error:
            del found[before:]
            is_template = "{{" in text and isinstance(error, BadSyntax)
            chart = "; if this is a Helm chart, import the output of `helm template`"
            skipped.add(path, f"{error}{chart if is_template else ''}")
    if others:
        counts = ", ".join(f"{count} {kind}" for kind, count in others.most_common(10))
        _output.note(f"note: skipped objects that are not CronJobs: {counts}")
    return found


def _flag_unplaced(accepted: Found, *, has_queue: bool, needs_namespace: bool) -> None:
    """Warns about the CronJobs without a namespace, for which no worker is written."""
    unplaced = [each for each, target in accepted if not target.namespace]
    if not unplaced:
        return
    count = "1 CronJob has" if len(unplaced) == 1 else f"{len(unplaced)} CronJobs have"
    if needs_namespace:
        raise click.UsageError(f"{count} no namespace to prefix; pass --kube-namespace")
    effect = "the queue's worker decides where pods run"
    if not has_queue:
        effect = "no worker is written for it, and its handover is manual"
    _output.note(f"warning: {count} no namespace, so {effect}; pass --kube-namespace")


def _qualify_names(found: Found, *, always: bool) -> None:
    """Adds the namespace to every name, or to those that several namespaces use."""
    namespaces = defaultdict(set)
    for each, target in found:
        namespaces[each.name].add(target.namespace)
    for each, target in found:
        if (always or len(namespaces[each.name]) > 1) and target.namespace:
            each.name = f"{target.namespace}/{each.name}"


def _worker(found: Found, options: Mapping[str, Any]) -> tuple[list[str], dict[str, str]]:
    """The notes and files for a worker that serves this import and earlier ones in its folder."""
    names = job_names([each.name for each, _ in found], options["prefix"] or "")
    accepted = {
        name: (each, target)
        for name, (each, target) in reversed(list(zip(names, found, strict=True)))
        if each.verdict != "refused"
    }
    origins: dict[str, Origin] = {}
    queues: list[tuple[str, Target]] = []
    for job, origin, target in _earlier_jobs(options["out"], set(accepted)):
        origins[job.name] = origin
        queues.append((job.queue, target))
    for name, (each, target) in accepted.items():
        origins[_shared.job_name(name, options)] = Origin.from_labels(each.job["labels"])
        queues.append((options["queue"] or target.queue, target))
    _files.warn(duplicates(origins))
    placements = _placements(queues)
    path = _shared.handover_folder(SOURCE, options) / WORKER_FILE
    no_worker = (
        {WORKER_FILE: "# The last import mapped no queues.\n"} if os.path.exists(path) else {}
    )
    if not placements:
        return [], no_worker
    notes = [
        f"start a worker: tocsin worker kubernetes --queue {queue} --kube-namespace "
        f"{place.namespace} --service-account {place.service_account} --in-cluster"
        for queue, place in sorted(placements.items())
        if len(placements) <= COMMANDS_MAX
    ]
    try:
        text = kubernetes_worker.manifests(placements, len(queues))
    except Refusal as error:
        _files.warn([f"{WORKER_FILE} is not written: {error}"])
        return notes, no_worker
    if any(place.namespace == kubernetes_worker.NAMESPACE for place in placements.values()):
        _files.warn(
            [
                f"pods in the namespace {kubernetes_worker.NAMESPACE} can read the worker's "
                f"credentials; move the worker in {WORKER_FILE} to another namespace"
            ]
        )
    if not options["dry_run"]:
        notes.append(f"to serve all queues with one worker, review and apply {path}")
    return notes, {WORKER_FILE: text}


def _earlier_jobs(folder: Path, replaced: Set[str]) -> Iterator[tuple[Job, Origin, Target]]:
    """The imported CronJobs among the folder's other files. `apply` reports unreadable files."""
    with _files.file_errors():
        paths = folder_entries(folder) if os.path.isdir(folder) else []
    for path in paths:
        if path.suffix != ".yaml" or path.stem in replaced or not os.path.isfile(path):
            continue
        with contextlib.suppress(FileError, KubernetesPayloadError):
            text = read_text(path, "a job file", job_documents.FILE_BYTES_MAX)
            for document in job_documents.read_what_is_good({path.name: text}).good:
                job = replace(
                    document.job, name=document.name, queue=document.job.queue or "default"
                )
                if origin := origin_of(job):
                    account = account_of(read_template(job.payload)["spec"])
                    yield job, origin, Target(origin.namespace, account)


def _placements(queues: Sequence[tuple[str, Target]]) -> dict[str, Placement]:
    """Leaves out a queue whose jobs belong in several places, or in an unknown one."""
    targets = defaultdict(set)
    for queue, target in queues:
        targets[queue].add(target)
    placements = {}
    for queue, (target, *more) in targets.items():
        if more:
            _files.warn(
                [
                    f"the queue {queue} has jobs of several namespaces or service accounts, so it "
                    "is not mapped; import them again without --queue"
                ]
            )
        elif target.namespace:
            placements[queue] = Placement(target.namespace, target.service_account)
    return placements
