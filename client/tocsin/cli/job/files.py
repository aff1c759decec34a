"""`tocsin job apply`, `diff` and `export`: jobs of files, and how they differ from the stored.

What a file may say is in `_specs.job_documents`; what a definition means, the cluster says.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, TypeVar

import click

from tocsin._input.files import source_name
from tocsin._input.tree import Fault
from tocsin._specs.job_documents import (
    FILE_BYTES_MAX,
    BadDocuments,
    Document,
    Documents,
    comes_after,
    layers,
    read_what_is_good,
)
from tocsin._specs.job_fields import DEFINED_ATTRIBUTES
from tocsin._specs.job_words import document_of, dumped, payload_words, words_of
from tocsin._specs.times import show_local, shown_duration, shown_instant
from tocsin.cli import _complete, _output
from tocsin.cli._files import BadInput, list_files, read_text, recursive_option, warn
from tocsin.cli._json import as_json, instant_json
from tocsin.cli._names import check_namespace
from tocsin.cli._options import (
    Settings,
    cluster_options,
    global_options,
    labels_callback,
    pass_settings,
)
from tocsin.cli._progress import Progress
from tocsin.cli._schedule_notes import note_schedules
from tocsin.cli.job import _prune
from tocsin.errors import (
    ApiError,
    FailedPrecondition,
    InvalidArgument,
    NotAllowed,
    NotFound,
    TocsinError,
)
from tocsin.schedule import At
from tocsin.types import Applied, Job, JobResult

if TYPE_CHECKING:
    from tocsin.client import Client

Function = TypeVar("Function", bound=Callable[..., Any])

CHANGES_FOUND = 9  # exit code of `job diff`
CALLS_MAX = 16  # documents that the cluster judges at a time
CHUNK = 5_000  # jobs in flight, which bounds memory
PAST_SHOWN = 5  # names
TIMES = 5  # next times that are compared
NEVER = datetime.max.replace(tzinfo=UTC)

# Why the cluster refuses a job because of others, which documents may be about to change.
_OF_OTHERS = frozenset({"DEPENDENCY_CYCLE", "JOB_NOT_FOUND"})


def files_option(function: Function) -> Function:
    return click.option(
        "-f",
        "--file",
        "paths",
        multiple=True,
        required=True,
        type=click.Path(allow_dash=True),
        metavar="FILE",
        help="YAML or JSON file with jobs, or a directory of YAML files; - reads stdin.  "
        "[repeatable]",
    )(recursive_option(function))


@click.command(short_help="Create or update jobs from files.")
@files_option
@click.option("--dry-run", is_flag=True, help="Validate without storing anything.")
@click.option(
    "--prune",
    is_flag=True,
    help="Delete jobs that are not in the files. Needs --namespace or --label.",
)
@click.option(
    "--namespace",
    default="",
    metavar="NAME",
    shell_complete=_complete.namespaces,
    help="Prune only in this namespace.",
)
@click.option(
    "--label",
    "labels",
    multiple=True,
    callback=labels_callback,
    metavar="KEY=VALUE",
    help="Prune only jobs with this label.  [repeatable]",
)
@click.option("-y", "--yes", is_flag=True, help="Prune without asking for confirmation.")
@global_options
@pass_settings
@click.pass_context
def apply(
    ctx: click.Context,
    settings: Settings,
    /,
    *,
    paths: Sequence[str],
    recursive: bool,
    dry_run: bool,
    prune: bool,
    namespace: str,
    labels: Mapping[str, str],
    yes: bool,
) -> None:
    """Create or update jobs from YAML or JSON files. Only --prune affects other jobs.

    Each document defines one job. Its keys are the options of `tocsin job create`, with _ for -,
    and it can list several schedules. Omitted keys return to their defaults. All documents are
    validated first: if one is invalid, nothing is stored. Jobs are stored in dependency order,
    regardless of their order in the files.

    \b
    Examples:
      tocsin job apply -f jobs.yaml
      tocsin job apply -f jobs/ --dry-run
      tocsin job apply -f jobs/ --prune --namespace billing
      printf 'job: hello\\nevery: 5s\\ncommand: echo hi\\n' | tocsin job apply -f -
    """
    namespace = namespace.removesuffix("/")
    if prune and not (namespace or labels):
        raise click.UsageError("--prune needs --namespace or --label")
    if (namespace or labels) and not prune:
        raise click.UsageError("--namespace and --label need --prune")
    listing = list_files(paths, recursive=recursive)
    if prune and listing.skipped:
        raise click.UsageError(
            "--prune would delete the jobs of the skipped files: pass --recursive or name each file"
        )
    documents = read_jobs(settings, listing.files).good
    pruned: list[JobResult] = []
    with settings.client() as client:
        results = _tried(client, documents)
        valid = all(result.ok for result in results)
        obsolete = _prune.plan(client, documents, namespace, labels) if prune and valid else []
        tried_only = dry_run or not valid
        if not tried_only:
            if obsolete:
                _prune.confirm(obsolete, results, yes=yes)
            results = _stored_all(client, documents)
        if all(result.ok for result in results):
            pruned = _prune.delete(client, obsolete, dry_run=dry_run)
        if dry_run or not tried_only:
            pairs = zip(documents, results, strict=True)
            note_schedules(client, (document.job for document, result in pairs if result.changed))
    deleted = {result.name for result in pruned if result.ok}
    refused = [
        (document, result)
        for document, result in zip(documents, results, strict=True)
        if not result.ok
    ]
    _output.show_list(
        settings,
        results + pruned if dry_run or not tried_only else [result for _, result in refused],
        [
            _output.Column("JOB", lambda result: result.name),
            _output.Column("RESULT", lambda result: _shown_result(result, dry_run, deleted)),
        ],
        to_json=lambda result: {
            "name": result.name,
            "created": result.created,
            "changed": result.changed,
            "reason": result.reason,
            "message": result.message,
            **({"deleted": result.name in deleted} if prune else {}),
        },
        name=lambda result: result.name,
        empty="no jobs",
    )
    for document, result in refused:
        _output.note(f"error: {document.where}: {document.explain(result.message)}")
    if dry_run or not tried_only:
        _note_past(
            document for document, result in zip(documents, results, strict=True) if result.created
        )
    if refused and tried_only and not dry_run:
        _output.note(f"nothing was stored: {len(refused)} of {len(documents)} jobs are refused")
    if refused or len(deleted) < len(pruned):
        ctx.exit(1)


@click.command(short_help="Show how files differ from the stored jobs.")
@files_option
@global_options
@pass_settings
@click.pass_context
def diff(
    ctx: click.Context, settings: Settings, /, *, paths: Sequence[str], recursive: bool
) -> None:
    """Show what `tocsin job apply` would change, including upcoming occurrences.

    Exits with 0 if there are no changes and 9 if there are. The cluster validates the files, so an
    invalid definition is an error. Nothing is stored.

    \b
    Examples:
      tocsin job diff -f jobs.yaml
      tocsin job diff -f jobs/ || tocsin job apply -f jobs/
    """
    read = read_jobs(settings, list_files(paths, recursive=recursive).files)
    with settings.client() as client:
        changes = _changes(client, read.good)
    if settings.output in ("json", "yaml"):
        _output.show_list(
            settings,
            changes,
            [],
            to_json=_Change.as_json,
            name=lambda change: change.name,
            empty="no changes",
        )
    elif settings.output == "name":
        for change in changes:
            click.echo(change.name)
    else:
        for change in changes:
            for line in change.lines():
                click.echo(_output.safe(line))
        if not changes:
            _output.note("no changes")
    created = {change.name for change in changes if change.created}
    _note_past(document for document in read.good if document.name in created)
    if changes:
        ctx.exit(CHANGES_FOUND)


@click.command(short_help="Print jobs as YAML for `tocsin job apply`.")
@click.argument("names", nargs=-1, metavar="[JOB...]", shell_complete=_complete.jobs)
@click.option(
    "--filter",
    "filter_",
    default="",
    metavar="TERMS",
    help="Only jobs that match all terms, such as 'label.team=pay'.",
)
@click.option("--full", is_flag=True, help="Include values that equal the cluster's defaults.")
@cluster_options
@pass_settings
def export(settings: Settings, /, *, names: Sequence[str], filter_: str, full: bool) -> None:
    """Print jobs as YAML documents for `tocsin job apply`.

    NAMESPACE/ selects a whole namespace. Without names, all jobs are exported. Applying the output
    to the same cluster changes nothing. Use --full if the target cluster may have different
    defaults. With -o json, the output is one array.

    \b
    Examples:
      tocsin job export hello
      tocsin job export billing/ --full > billing.yaml
      tocsin job export --filter label.team=pay | tocsin job diff -f -
    """
    show_local(False)
    with settings.client() as client:
        jobs = _named(client, names, filter_)
        if settings.output == "name":
            for job in jobs:
                click.echo(job.name)
            return
        for job in jobs:
            require_payload(job)  # before any output
        documents = (exported(client, job, full=full) for job in jobs)
        if settings.output == "json":
            click.echo(json.dumps(list(documents), indent=2, ensure_ascii=False))
            return
        for document in documents:
            click.echo("---" if len(jobs) > 1 else "", nl=len(jobs) > 1)
            click.echo(dumped(document), nl=False)
    if not jobs:
        _output.note("no jobs")


def require_payload(job: Job) -> None:
    """Refuses a viewer's copy of a job: applying it would erase the payload."""
    if job.payload_hidden:
        role = f"operator:{job.name.partition('/')[0]}"
        raise NotAllowed(
            f"reading the payload of {job.name} needs the role {role}", reason="PERMISSION_DENIED"
        )


def exported(client: Client, job: Job, *, full: bool) -> Mapping[str, Any]:
    """The job as a document; without `full`, defaults are omitted."""
    require_payload(job)
    try:
        return document_of(job, None if full else _defaults(client, job))
    except ValueError as error:
        raise click.ClickException(str(error)) from error


def _named(client: Client, names: Sequence[str], filter_: str) -> list[Job]:
    if not names:
        return list(client.list_jobs(filter=filter_))
    found: dict[str, Job] = {}
    for name in names:
        if name.endswith("/"):
            namespace = name.removesuffix("/")
            jobs = list(client.list_jobs(namespace, filter_))
            if not jobs and not filter_:
                check_namespace(client, namespace)
        elif filter_:
            raise click.UsageError(
                "--filter cannot be used with a job name; give NAMESPACE/ or no name"
            )
        else:
            jobs = [client.get_job(name)]
        found.update((job.name, job) for job in jobs)
    return list(found.values())


def _defaults(client: Client, job: Job) -> Job | None:
    """The cluster's defaults for this job; None if the caller is no editor and cannot ask."""
    try:
        # The namespace may have no grant for the default queue, and subscriptions have their own
        # default overlap policy.
        minimal = Job(name=job.name, handler=job.handler, queue=job.queue, notify=job.notify)
        return replace(
            client.apply_job(minimal, validate_only=True).job, queue="default", notify=None
        )
    except NotAllowed:
        return None


@dataclass(frozen=True)
class _Change:
    """One job that would change: its fields before and after, and its next times."""

    name: str
    created: bool
    fields: dict[str, tuple[Any, Any]]
    words: dict[str, tuple[str | None, str | None]]  # by key of a document; None: does not apply
    times: tuple[tuple[datetime, ...], tuple[datetime, ...]]

    def lines(self) -> list[str]:
        lines = [f"{'+' if self.created else '~'} {self.name}"]
        for key, (before, after) in self.words.items():
            if before is not None and not self.created:
                lines.append(f"  - {key}: {before}")
            if after is not None:
                lines.append(f"  + {key}: {after}")
        before_times, after_times = self.times
        gone = [time for time in before_times if time not in after_times]
        new = [time for time in after_times if time not in before_times]
        lines += [f"  - fires {shown_instant(time)}" for time in gone]
        lines += [f"  + fires {shown_instant(time)}" for time in new]
        return lines

    def as_json(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "created": self.created,
            "fields": {
                name: {"before": _plain(before), "after": _plain(after)}
                for name, (before, after) in self.fields.items()
            },
            "nextTimes": {
                "before": [instant_json(time) for time in self.times[0]],
                "after": [instant_json(time) for time in self.times[1]],
            },
        }


def _changes(client: Client, documents: Sequence[Document]) -> list[_Change]:
    """What would change, in the order of the documents.

    Raises:
        BadInput: the cluster refuses some of them; with all that it refuses.
    """
    tried = list(_validated_all(client, documents))
    if faults := _refusals(documents, tried):
        raise BadInput(BadDocuments(faults).format_message())
    return [
        _change(client, document.job, answer)
        for document, answer in zip(documents, tried, strict=True)
        if isinstance(answer, Applied) and (answer.changed or answer.created)
    ]


def _change(client: Client, written: Job, applied: Applied) -> _Change:
    """What differs; of a job that is new, what was written down, without all the defaults."""
    before = None if applied.created else stored_job(client, applied.job.name)
    old = before or Job(name=applied.job.name, handler="")
    new = applied.job if before is not None else written
    changed = {
        field.name: (getattr(old, field.name), getattr(new, field.name))
        for field in fields(Job)
        if field.name in DEFINED_ATTRIBUTES and getattr(old, field.name) != getattr(new, field.name)
    }
    (before_times, before_end), (after_times, after_end) = (
        _times(client, before, is_stored=True),
        _times(client, applied.job, is_stored=before is not None),
    )
    # Beyond the end of one list the other one says nothing.
    end = min(before_end, after_end)
    times = (
        tuple(time for time in before_times if time <= end),
        tuple(time for time in after_times if time <= end),
    )
    return _Change(applied.job.name, before is None, changed, _changed_words(old, new), times)


def difference_lines(old: Job, new: Job) -> list[str]:
    """The settings that differ, as `job diff` prints them."""
    return _Change(old.name, False, {}, _changed_words(old, new), ((), ())).lines()[1:]


def _changed_words(old: Job, new: Job) -> dict[str, tuple[str | None, str | None]]:
    before, after = words_of(old), words_of(new)
    changed = {
        key: (before.get(key), after.get(key))
        for key in dict.fromkeys([*before, *after])
        if before.get(key) != after.get(key)
    }
    if not changed and old.payload != new.payload:
        # Other bytes for the same words, such as JSON with other spaces.
        changed["payload"] = (payload_words(old), payload_words(new))
    return changed


def _refusals(documents: Sequence[Document], answers: Iterable[Applied | ApiError]) -> list[Fault]:
    return [
        Fault(document.where, document.explain(str(answer)))
        for document, answer in zip(documents, answers, strict=True)
        if isinstance(answer, ApiError)
    ]


def _faults_told(settings: Settings, read: Documents) -> list[Fault]:
    """What the cluster finds in the documents that could be read, so that all is told in one round.

    None if it cannot be asked: what is known is wrong in any case.
    """
    try:
        with settings.client() as client:
            return _refusals(read.good, _validated_all(client, read.good, read.names))
    except TocsinError:
        return []


def _validated_all(
    client: Client, documents: Sequence[Document], names: Set[str] = frozenset()
) -> Iterator[Applied | ApiError]:
    """What applying each document would do, or why the cluster refuses it. Stores nothing.

    Args:
        names: full names of jobs that are in the files as well.
    """
    names = names | {document.name for document in documents}

    def answer(document: Document) -> Applied | ApiError:
        try:
            return _validated(client, document.job, names)
        except (FailedPrecondition, InvalidArgument, NotFound) as error:
            return error

    progress = Progress("validated", len(documents))
    with ThreadPoolExecutor(CALLS_MAX) as threads:
        for chunk in _chunks(documents):
            for found in threads.map(answer, chunk):
                progress.advance()
                yield found


def _chunks(documents: Sequence[Document]) -> Iterator[Sequence[Document]]:
    return (documents[start : start + CHUNK] for start in range(0, len(documents), CHUNK))


def _validated(client: Client, job: Job, names: Set[str]) -> Applied:
    """What applying a job would do, once the other jobs of the documents are as these say.

    Args:
        names: full names of all jobs of the documents, among which there is no cycle.
    """
    try:
        return client.apply_job(job, validate_only=True)
    except (FailedPrecondition, NotFound) as error:
        others = [
            after
            for after, name in zip(job.after, comes_after(job), strict=True)
            if name not in names
        ]
        if error.reason not in _OF_OTHERS or len(others) == len(job.after):
            raise
    # Its place among the stored jobs was refused; what these say of its place is judged already.
    applied = client.apply_job(replace(job, after=tuple(others)), validate_only=True)
    return replace(applied, job=replace(applied.job, after=job.after), changed=True)


def stored_job(client: Client, name: str) -> Job | None:
    try:
        return client.get_job(name)
    except NotFound:
        return None


def _times(client: Client, job: Job | None, *, is_stored: bool) -> tuple[list[datetime], datetime]:
    """The next times at which a job is due, and up to when that is all of them.

    Args:
        is_stored: whether there is a job of that name, perhaps with other schedules.
    """
    if job is None or not job.schedules:
        return [], NEVER
    shown = client.preview(
        job.schedules,
        count=TIMES,
        exclusions=job.exclusions,
        on_excluded=job.on_excluded,
        job=job.name if is_stored else "",
    )
    end = shown.fires[-1].time if len(shown.fires) == TIMES else NEVER
    times = [fire.moved_to_time or fire.time for fire in shown.fires if not fire.skipped]
    return times, end


def _tried(client: Client, documents: Sequence[Document]) -> list[JobResult]:
    """What would become of each job."""
    return [
        _refused(document.name, answer)
        if isinstance(answer, ApiError)
        else JobResult(
            name=answer.job.name,
            reason="",
            message="",
            created=answer.created,
            changed=answer.changed,
        )
        for document, answer in zip(documents, _validated_all(client, documents), strict=True)
    ]


def _stored_all(client: Client, documents: Sequence[Document]) -> list[JobResult]:
    """What became of each job; none is sent before those that it comes after are stored."""
    results: dict[str, JobResult] = {}
    progress = Progress("stored", len(documents))
    for layer in layers(documents):
        for chunk in _chunks(layer):
            answers = client.apply_jobs(document.job for document in chunk)
            for document, result in zip(chunk, answers, strict=True):
                results[document.name] = replace(result, name=document.name)
            progress.advance(len(chunk))
    return [results[document.name] for document in documents]


def _refused(name: str, error: ApiError) -> JobResult:
    return JobResult(
        name=name,
        reason=error.reason or "REFUSED",
        message=str(error),
        created=False,
        changed=False,
    )


def _note_past(new: Iterable[Document]) -> None:
    """Says which new jobs run at once since a time of theirs is over, as after an export."""
    now = datetime.now(UTC)
    names = [
        document.name
        for document in new
        if not document.job.exclusions
        and any(isinstance(each, At) and each.time <= now for each in document.job.schedules)
    ]
    if names:
        shown = ", ".join(names[:PAST_SHOWN]) + (", ..." if len(names) > PAST_SHOWN else "")
        _output.note(f"new jobs scheduled in the past run immediately: {shown}")


def _shown_result(result: JobResult, dry_run: bool, deleted: Set[str]) -> str:
    if not result.ok:
        return f"refused: {result.reason}"
    verb = "create" if result.created else "update" if result.changed else ""
    if result.name in deleted:
        verb = "delete"
    if not verb:
        return "no change"
    return f"would {verb}" if dry_run else f"{verb}d"


def read_jobs(settings: Settings, files: Sequence[str]) -> Documents:
    """Reads job files and prints their warnings. Raises BadInput with all their errors."""
    texts = {source_name(name): read_text(name, "a job file", FILE_BYTES_MAX) for name in files}
    read = read_what_is_good(texts, Progress("read").advance)
    warn(read.warnings)
    if read.faults:
        # Validating many jobs would delay errors that are already known.
        more = _faults_told(settings, read) if 0 < len(read.good) <= CHUNK else []
        raise BadInput(BadDocuments([*read.faults, *more]).format_message())
    return read


def _plain(value: Any) -> Any:
    """A field's value, as JSON can hold it."""
    if isinstance(value, timedelta):
        return shown_duration(value)
    if isinstance(value, datetime):
        return shown_instant(value)
    if isinstance(value, bytes):
        return value.decode("utf-8", "replace")
    if isinstance(value, tuple | list):
        return [_plain(item) for item in value]
    if isinstance(value, str | int | float | bool) or value is None:
        return value
    if isinstance(value, dict):
        return {str(key): _plain(item) for key, item in value.items()}
    return as_json(value)
