"""`tocsin job apply` and `diff`. Their rules are in `tocsin._specs`."""

import functools
import json
import os
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar

import click

from tocsin._deploy import removals
from tocsin._deploy.batches import (
    CHUNK,
    INVALID_OR_DENIED,
    refusals,
    store_all,
    validate_all,
)
from tocsin._deploy.mistakes import Judge
from tocsin._deploy.outlook import Outlooks
from tocsin._deploy.stranded import is_edit, review_edits
from tocsin._deploy.team import (
    displaced,
    duplicates,
    in_own_namespace,
    is_bare,
    team_jobs,
    with_queues_kept,
)
from tocsin._deploy.upstream import resolved
from tocsin._deploy.workers import missing_workers
from tocsin._imports.job_files import instant_text
from tocsin._imports.report import LABEL as IMPORT_LABEL
from tocsin._input.files import source_name
from tocsin._input.tree import Fault
from tocsin._input.variables import read_variables
from tocsin._losses import Losses, kept_suffix, losses_json, suffix
from tocsin._specs.job_diff import Change, change_of
from tocsin._specs.job_documents import (
    FILE_BYTES_MAX,
    BadDocuments,
    Document,
    Documents,
    cycles,
    read_what_is_good,
)
from tocsin._specs.job_variables import Variables
from tocsin._specs.times import shown_duration, shown_instant
from tocsin.cli import _denials, _output, _stranded, _suggest
from tocsin.cli._files import BadInput, note_crontab, read_text, recursive_option, warn
from tocsin.cli._json import as_json, instant_json
from tocsin.cli._options import (
    Settings,
    global_options,
    pass_settings,
)
from tocsin.cli._progress import Progress
from tocsin.cli._schedule_notes import note_schedules, schedule_warnings
from tocsin.cli.job import _conflicts, _mistakes, _outlook, _past, _prune
from tocsin.errors import ApiError, NotAllowed, TocsinError
from tocsin.schedule import At
from tocsin.types import Applied, Job, JobResult
lazy from tocsin.client import Client

Function = TypeVar("Function", bound=Callable[..., Any])

CHANGES_FOUND = 9  # exit code of `job diff`
PAST_SHOWN = 5  # job names listed in one note
SUGGESTIONS_MAX = 20  # errors that get a suggested name, which is slow among many jobs


@dataclass
class _Plan:
    """What `job apply` finds before it changes anything."""

    documents: Sequence[Document]
    results: list[JobResult] = field(default_factory=list)  # of validating each document
    edits: list[Applied] = field(default_factory=list)  # the answers that need a review
    created: list[Applied] = field(default_factory=list)  # the answers for the new jobs
    obsolete: Sequence[Job] = ()
    returning: Sequence[str] = ()  # the jobs that only an earlier prune has retired
    outlooks: Outlooks = field(default_factory=Outlooks)
    queues: dict[str, str] = field(default_factory=dict)  # by job, with the defaults filled in


@dataclass
class _Outcome:
    """What `job apply` has done, or in a dry run would do."""

    results: list[JobResult]  # for each document
    pruned: list[JobResult] = field(default_factory=list)
    verbs: dict[str, str] = field(default_factory=dict)  # for deleted, retired and resumed jobs
    lost: dict[str, Losses] = field(default_factory=dict)
    is_abandoned: bool = False  # nothing was stored, because a document is invalid


def files_option(function: Function) -> Function:
    var = click.option(
        "--var",
        multiple=True,
        metavar="NAME=VALUE",
        help="Replace {{var.NAME}} in the files' values. Overrides --var-file.  [repeatable]",
    )
    var_file = click.option(
        "--var-file",
        multiple=True,
        type=click.Path(allow_dash=True),
        metavar="FILE",
        help="YAML, JSON or .env file with variables. The last file wins.  [repeatable]",
    )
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
    )(recursive_option(var(var_file(function))))


@click.command()
@files_option
@click.option("--dry-run", is_flag=True, help="Validate without storing anything.")
@click.option(
    "--prune",
    is_flag=True,
    help="Delete jobs that are not in the files. Needs --namespace or --label.",
)
@_prune.scope_options
@_outlook.fail_on_warning_option
@click.option(
    "-y", "--yes", is_flag=True, help="Prune, or run a job whose time is long past, without asking."
)
@global_options
@pass_settings
@click.pass_context
def apply(
    ctx: click.Context,
    settings: Settings,
    /,
    *,
    paths: Sequence[str],
    var: Sequence[str],
    var_file: Sequence[str],
    recursive: bool,
    dry_run: bool,
    prune: bool,
    namespace: str,
    labels: Mapping[str, str],
    all_owners: bool,
    allow_empty: bool,
    force: bool,
    yes: bool,
    fail_on_warning: bool,
) -> None:
    """Create or update jobs from YAML or JSON files. Only --prune affects other jobs.

    Each document defines one job. Its keys are the options of `tocsin job create`, with _ for -,
    and it can list several schedules. Omitted keys return to their defaults. All documents are
    validated first: if one is invalid or adds a known mistake, nothing is stored. Jobs are stored
    in dependency order, regardless of their order in the files.

    --prune leaves alone the jobs of applications, and subscriptions that no file stored. It retires
    a job that has unfinished or undone work, until that is done. Applying that job again resumes
    it. The archived runs of a pruned job are kept until they expire.

    \b
    Examples:
      tocsin job apply -f jobs.yaml
      tocsin job apply -f jobs/ --dry-run
      tocsin job apply -f jobs/ --prune --namespace billing
      tocsin job apply -f jobs/ --var STAGE=staging --namespace staging
      printf 'job: hello\\nevery: 5s\\ncommand: echo hi\\n' | tocsin job apply -f -
    """
    namespace = namespace.removesuffix("/")
    files = _prune.checked_files(
        paths,
        namespace,
        labels,
        recursive=recursive,
        prune=prune,
        all_owners=all_owners,
        has_variables=bool(var or var_file),
    )
    read = read_jobs(settings, files, var, var_file, is_deploy=True)
    has_variables = bool(var or var_file)
    began = datetime.now(UTC)
    with settings.client() as client:
        with _mistakes.shown_on_error(read):
            documents = _deployed(client, read).good
            _prune.check_namespace(documents, namespace, prune=prune, has_variables=has_variables)
            _note_folders(documents)
            plan = _plan_of(client, documents, _validated(client, documents))
        if prune and _all_ok(plan.results):
            plan.obsolete = _prune.plan(client, documents, namespace, labels, all_owners=all_owners)
            _refuse_removals(client, plan, allow_empty=allow_empty, force=force)
        if fail_on_warning and _all_ok(plan.results):
            warn(_foreseen(client, plan))
            _outlook.enforce_none(plan.outlooks)
        warnings = _plan_warnings(client, plan)
        if dry_run or _all_ok(plan.results):
            outcome = _apply_plan(client, plan, dry_run=dry_run, yes=yes)
            _follow_up(client, plan, outcome, warnings, dry_run=dry_run)
        else:
            outcome = _Outcome(plan.results, is_abandoned=True)
    _show_outcome(settings, outcome, plan.outlooks, dry_run=dry_run, prune=prune)
    _note_outcome(documents, outcome, plan.outlooks, began)
    if not _all_ok(outcome.results + outcome.pruned):
        ctx.exit(1)


def _all_ok(results: Iterable[JobResult]) -> bool:
    return all(result.ok for result in results)


def _plan_of(
    client: Client, documents: Sequence[Document], answers: Iterable[Applied | ApiError]
) -> _Plan:
    plan, judge = _Plan(documents), Judge(client)
    for document, answer in zip(documents, answers, strict=True):
        plan.results.append(_mistakes.judged(judge, document, answer))
        if not isinstance(answer, Applied):
            continue
        plan.outlooks.add(answer)
        plan.queues[document.name] = answer.job.queue
        if answer.created:
            plan.created.append(answer)
        if is_edit(answer) or answer.job.warnings or _prune.is_pruned(answer.job):
            plan.edits.append(answer)
    plan.returning = _prune.returning(client, plan.edits)
    plan.outlooks.resume(plan.returning)
    return plan


def _refusals_of(plan: _Plan) -> list[Fault]:
    pairs = zip(plan.documents, plan.results, strict=True)
    refused = ((document, result) for document, result in pairs if not result.ok)
    return [Fault(document.where, document.explain(result.message)) for document, result in refused]


def _refuse_removals(client: Client, plan: _Plan, *, allow_empty: bool, force: bool) -> None:
    _refuse_displacing(plan)
    if not allow_empty:
        _prune.refuse_emptying(plan.documents, plan.obsolete)
    if not force:
        _prune.refuse_renames(client, plan.obsolete, plan.created)


def _refuse_displacing(plan: _Plan) -> None:
    pairs = zip(plan.documents, plan.results, strict=True)
    new = (document for document, result in pairs if result.created)
    if faults := list(displaced(new, plan.obsolete)):
        raise BadInput(BadDocuments(faults).format_message())


def _plan_warnings(client: Client, plan: _Plan) -> list[str]:
    """Call it before storing, because it reads the jobs that the files replace."""
    warnings = _conflicts.replaced_by_imports(client, plan.edits)
    warnings += _conflicts.owned_by_code(client, plan.edits)
    warnings += _conflicts.of_cron_jobs(client, plan.documents, plan.obsolete)
    warnings += removals.schedule_warnings(plan.obsolete)
    return warnings


def _foreseen(client: Client, plan: _Plan) -> list[str]:
    """The warnings that storing the jobs would print, apart from those of their outlooks."""
    pairs = list(zip(plan.documents, plan.results, strict=True))
    changed = (document.job for document, result in pairs if result.changed)
    created = [document for document, result in pairs if result.created]
    return [
        *schedule_warnings(client, changed),
        *review_edits(client, plan.edits, dry_run=True),
        *_plan_warnings(client, plan),
        *_late_handovers(created, datetime.now(UTC)),
    ]


def _apply_plan(client: Client, plan: _Plan, *, dry_run: bool, yes: bool) -> _Outcome:
    """Stores the jobs, and prunes only if all of them were accepted."""
    results = plan.results
    if not dry_run:
        if not yes:
            pairs = zip(plan.documents, results, strict=True)
            new = (each.job for each, result in pairs if _will_start(result, plan.outlooks))
            _past.confirm(_past.to_confirm(new))
        if plan.obsolete:
            _prune.confirm(client, plan.obsolete, plan.results, plan.edits, yes=yes)
        advance = Progress("stored", len(plan.documents)).advance
        results = store_all(client, plan.documents, advance)
    if not _all_ok(results):
        return _Outcome(results)
    lost = _prune.count(client, plan.obsolete)
    pruned, verbs = _prune.remove_all(client, plan.obsolete, lost, dry_run=dry_run)
    return _Outcome(results, pruned, verbs, lost)


def _follow_up(
    client: Client,
    plan: _Plan,
    outcome: _Outcome,
    warnings: list[str],
    *,
    dry_run: bool,
) -> None:
    """Resumes the jobs that return after a prune, reviews stranded runs, and prints warnings."""
    pairs = zip(plan.documents, outcome.results, strict=True)
    changed = [document for document, result in pairs if result.changed]
    jobs = [document.job for document in changed]
    note_schedules(client, jobs, plan.outlooks.stopped())
    accepted = {result.name for result in outcome.results if result.ok}
    edits = [each for each in plan.edits if each.job.name in accepted]
    names = accepted.intersection(plan.returning)
    returning = [each for each in plan.documents if each.name in names]
    for name in _prune.resume(client, returning, dry_run=dry_run):
        outcome.verbs[name] = "resume"
    _outlook.note_next_runs(plan.outlooks.next_runs(client, changed, dry_run=dry_run))
    _outlook.note_caveats(plan.outlooks)
    _stranded.note_stranded(client, edits, dry_run=dry_run)
    warn(warnings)
    queued = ((each.job, plan.queues[each.name]) for each in changed)
    for missing in missing_workers(client, queued):
        _output.note(missing)


def _show_outcome(
    settings: Settings, outcome: _Outcome, outlooks: Outlooks, *, dry_run: bool, prune: bool
) -> None:
    verbs, lost = outcome.verbs, outcome.lost
    rows = outcome.results + outcome.pruned
    if outcome.is_abandoned:
        rows = [result for result in rows if not result.ok]
    _output.show_list(
        settings,
        rows,
        [
            _output.Column("JOB", lambda result: result.name),
            _output.Column("RESULT", lambda result: _shown_result(result, dry_run, verbs, lost)),
        ],
        to_json=lambda result: {
            "name": result.name,
            "created": result.created,
            "changed": result.changed,
            "reason": result.reason,
            "message": result.message,
            **_verbs_json(verbs.get(result.name), lost.get(result.name), prune=prune),
            **(_outlook.json_of(outlooks, result.name) if result.ok else {}),
        },
        name=lambda result: result.name,
        empty="no jobs",
    )


def _will_start(result: JobResult, outlooks: Outlooks) -> bool:
    """Whether a job is new, and is not a finished one that returns."""
    return result.created and outlooks.fires(result.name)


def _note_outcome(
    documents: Sequence[Document], outcome: _Outcome, outlooks: Outlooks, began: datetime
) -> None:
    pairs = list(zip(documents, outcome.results, strict=True))
    refused = [(document, result) for document, result in pairs if not result.ok]
    for document, result in refused:
        _output.note(f"error: {document.where}: {document.explain(result.message)}")
    if outcome.is_abandoned:
        _output.note(f"nothing was stored: {len(refused)} of {len(documents)} jobs are refused")
    else:
        note_past((each for each, result in pairs if _will_start(result, outlooks)), began)


@click.command()
@files_option
@click.option(
    "--prune",
    is_flag=True,
    help="Also show the jobs that a prune would remove. Needs --namespace or --label.",
)
@_prune.scope_options
@_outlook.fail_on_warning_option
@global_options
@pass_settings
@click.pass_context
def diff(
    ctx: click.Context,
    settings: Settings,
    /,
    *,
    paths: Sequence[str],
    var: Sequence[str],
    var_file: Sequence[str],
    recursive: bool,
    prune: bool,
    namespace: str,
    labels: Mapping[str, str],
    all_owners: bool,
    allow_empty: bool,
    force: bool,
    fail_on_warning: bool,
) -> None:
    """Show what `tocsin job apply` would change, including upcoming occurrences.

    Exits with 0 if there are no changes and 9 if there are. The cluster validates the files, so an
    invalid definition is an error. Nothing is stored.

    \b
    Examples:
      tocsin job diff -f jobs.yaml
      tocsin job diff -f jobs/ --prune --namespace billing
      tocsin job diff -f jobs/ || tocsin job apply -f jobs/
    """
    namespace = namespace.removesuffix("/")
    files = _prune.checked_files(
        paths,
        namespace,
        labels,
        recursive=recursive,
        prune=prune,
        all_owners=all_owners,
        has_variables=bool(var or var_file),
    )
    read = read_jobs(settings, files, var, var_file, is_deploy=True)
    has_variables = bool(var or var_file)
    with settings.client() as client:
        with _mistakes.shown_on_error(read):
            read = _deployed(client, read)
            _prune.check_namespace(read.good, namespace, prune=prune, has_variables=has_variables)
            answers = list(_validated(client, read.good))
        plan = _plan_of(client, read.good, answers)
        if faults := _refusals_of(plan):
            raise BadInput(BadDocuments(faults).format_message())
        edits = [each for each in answers if isinstance(each, Applied)]
        verbs, outlooks = dict.fromkeys(plan.returning, "resume"), plan.outlooks
        changes = [
            change_of(client, document.job, answer, fires=outlooks.fires(document.name))
            for document, answer in zip(read.good, edits, strict=True)
            if answer.changed or answer.created or answer.job.name in verbs
        ]
        lines = [line for change in changes for line in _lines(change, verbs)]
        if prune:
            plan.obsolete = _prune.plan(client, read.good, namespace, labels, all_owners=all_owners)
            _refuse_removals(client, plan, allow_empty=allow_empty, force=force)
        lost = _prune.count(client, plan.obsolete)
        for job in plan.obsolete:
            verbs[job.name] = _prune.verb(job, lost)
            changes.append(Change(job.name, False, {}, {}, ((), ())))
            retired = ": retired" if verbs[job.name] == "retire" else ""
            lines.append(f"- {job.name}{retired}{_prune.caveat(job, lost)}")
        if fail_on_warning:
            warn(_foreseen(client, plan))
        else:
            _stranded.note_stranded(client, edits, dry_run=True)
            warn(_plan_warnings(client, plan))
    if settings.output in ("json", "yaml"):
        _output.show_list(
            settings,
            changes,
            [],
            to_json=lambda each: (
                _change_json(each)
                | _verbs_json(verbs.get(each.name), lost.get(each.name), prune=prune)
                | _outlook.json_of(outlooks, each.name)
            ),
            name=lambda change: change.name,
            empty="no changes",
        )
    elif settings.output == "name":
        for change in changes:
            click.echo(change.name)
    else:
        for line in lines:
            click.echo(_output.safe(line))
        if not changes:
            _output.note("no changes")
    if fail_on_warning:
        _outlook.enforce_none(outlooks)
    created = {change.name for change in changes if change.created and outlooks.fires(change.name)}
    note_past((document for document in read.good if document.name in created), datetime.now(UTC))
    _outlook.note_caveats(outlooks)
    if changes:
        ctx.exit(CHANGES_FOUND)


def _answers(
    client: Client,
    documents: Sequence[Document],
    names: Set[str] = frozenset(),
) -> Iterator[Applied | ApiError]:
    advance = Progress("validated", len(documents)).advance
    return validate_all(client, documents, advance, names, refused=INVALID_OR_DENIED)


def _validated(client: Client, documents: Sequence[Document]) -> Iterator[Applied | ApiError]:
    """Yields each answer. If any was a denial, it then reports all errors and raises NotAllowed."""
    refused: list[tuple[str, ApiError]] = []
    stored = functools.cache(functools.partial(_suggest.job_names, client))
    for document, answer in zip(documents, _answers(client, documents), strict=True):
        if isinstance(answer, ApiError):
            missing = answer.metadata.get("job") if answer.reason == "JOB_NOT_FOUND" else None
            if missing and len(refused) < SUGGESTIONS_MAX:
                names = {*stored(missing.partition("/")[0]), *(each.name for each in documents)}
                if meant := _suggest.similar_names(missing, sorted(names - {document.name})):
                    answer.hint = f"did you mean {meant[0]}?"
            refused.append((str(refusals([document], [answer])[0]), answer))
        yield answer
    if any(isinstance(error, NotAllowed) for _, error in refused):
        _denials.raise_all(refused, "jobs")


def _cluster_faults(settings: Settings, read: Documents) -> list[Fault]:
    """The cluster's errors for the readable documents, so that all errors are shown at once.

    Empty if the cluster is unreachable; the local errors are reported anyway.
    """
    try:
        with settings.client() as client:
            names = read.names
            if any(map(is_bare, read.good)) and (own := client._own_namespace()):
                names |= {f"{own}/{name.removeprefix('default/')}" for name in names}
            good = with_full_names(client, read).good
            return refusals(good, _answers(client, good, names))
    except TocsinError:
        return []


def _note_folders(documents: Sequence[Document]) -> None:
    """Prints the path of each relative `cwd`, which in CI is a temporary checkout."""
    names: dict[str, list[str]] = {}
    for each in documents:
        node = each.node.find("cwd")[1]
        if isinstance(node.value, str) and node.tree() and not node.value.startswith("/"):
            names.setdefault(json.loads(each.job.payload)["cwd"], []).append(each.name)
    for path, (first, *others) in names.items():
        jobs = f"{first} and {len(others):,} more" if others else first
        _output.note(f"note: {jobs}: a relative cwd is stored as {path}, so workers need that path")


def note_past(new: Iterable[Document], now: datetime) -> None:
    """Reports new jobs that run at once, as after an export, or that missed their handover."""
    new = list(new)
    warn(_late_handovers(new, now))
    names = [
        document.name
        for document in new
        if not (document.job.exclusions or document.job.start_paused)
        and any(isinstance(each, At) and each.time <= now for each in document.job.schedules)
    ]
    if names:
        shown = ", ".join(names[:PAST_SHOWN]) + (", ..." if len(names) > PAST_SHOWN else "")
        _output.note(f"new jobs scheduled in the past run immediately: {shown}")


def _late_handovers(new: Sequence[Document], now: datetime) -> Iterator[str]:
    late: dict[datetime, list[str]] = {}
    for document in new:
        starts = [each.start_time for each in document.job.schedules if not isinstance(each, At)]
        start = min(filter(None, starts), default=now)
        imported = IMPORT_LABEL in document.job.labels
        if imported and not document.job.start_paused and all(starts) and start < now:
            late.setdefault(start, []).append(document.name)
    for start, names in late.items():
        shown = ", ".join(names[:PAST_SHOWN]) + (", ..." if len(names) > PAST_SHOWN else "")
        # Without --again, a backfill omits the times before the job was created.
        backfill = f"--again --from {instant_text(start)} --to {instant_text(now)}"
        yield (
            f"the handover time {shown_instant(start)} has passed for {shown}. If the old "
            "scheduler is still running, stop it now. If nothing has run since then, "
            f"`tocsin job backfill JOB {backfill}` runs the times that were missed."
        )


def _lines(change: Change, resumed: Container[str]) -> Iterator[str]:
    yield from change.lines()
    if change.name in resumed:
        yield "  (it resumes, because only a prune paused it)"


def _verbs_json(verb: str | None, lost: Losses | None, *, prune: bool) -> dict[str, Any]:
    found: dict[str, Any] = (
        {"deleted": verb == "delete", "paused": verb == "retire"} if prune else {}
    )
    if verb and lost is not None:
        found["losses" if verb == "delete" else "atStake"] = losses_json(lost)
    return found | {"resumed": True} if verb == "resume" else found


def _shown_result(
    result: JobResult, dry_run: bool, verbs: Mapping[str, str], lost: Mapping[str, Losses]
) -> str:
    if not result.ok:
        return f"refused: {result.reason}"
    verb = "create" if result.created else "update" if result.changed else ""
    verb = verbs.get(result.name, verb)
    if not verb:
        return "no change"
    detail = suffix(lost[result.name]) if verb == "delete" else ""
    if verb == "retire":
        detail = kept_suffix(lost[result.name])
    return (f"would {verb}" if dry_run else f"{verb}d") + detail


def read_files(
    files: Sequence[str],
    var: Sequence[str] = (),
    var_file: Sequence[str] = (),
    *,
    has_folder: bool = True,
    default_cwd: str = "",
    is_deploy: bool = False,
) -> Documents:
    """Reads job files and prints their warnings.

    Args:
        has_folder: Whether a relative `cwd` is allowed. It starts from the file's folder.
        default_cwd: The `cwd` of commands that have none.
        is_deploy: Leave the mistakes of valid files to the caller, which may refuse them.
    """
    if "-" in files and "-" in var_file:
        raise click.UsageError("--file and --var-file cannot both read stdin")
    try:
        variables = Variables(read_variables(var_file, var, warn) if var or var_file else None)
    except ValueError as error:
        raise BadInput(str(error)) from None
    texts = {source_name(name): read_text(name, "a job file", FILE_BYTES_MAX) for name in files}
    folders = {
        source_name(name): os.path.dirname(os.path.abspath(name))
        for name in files
        if has_folder and name != "-" and os.path.isfile(name)
    }
    progress = Progress("read").advance
    read = read_what_is_good(
        texts, progress, folders=folders, default_cwd=default_cwd, fill=variables.fill
    )
    warn(read.warnings)
    if read.faults or not is_deploy:
        _mistakes.warn_of_all(read)
    for name in files if read.faults else ():
        note_crontab(name, texts[source_name(name)])
    unused = {each.partition("=")[0] for each in var} - variables.used
    warn(f"no job uses --var {name}" for name in sorted(unused) if not read.faults)
    return read


def with_full_names(client: Client, read: Documents) -> Documents:
    """Decides what the bare names mean, which can reveal a duplicate or a cycle."""
    good = resolved(client, in_own_namespace(client, read.good), lambda text: warn([text]))
    return replace(read, good=good, faults=[*read.faults, *duplicates(good), *cycles(good)])


def read_jobs(
    settings: Settings,
    files: Sequence[str],
    var: Sequence[str] = (),
    var_file: Sequence[str] = (),
    *,
    has_folder: bool = True,
    is_deploy: bool = False,
) -> Documents:
    """Like `read_files`, but raises BadInput with all their errors. Call `placed` next."""
    read = read_files(files, var, var_file, has_folder=has_folder, is_deploy=is_deploy)
    if read.faults:
        # Validating many jobs would delay errors that are already known.
        more = _cluster_faults(settings, read) if 0 < len(read.good) <= CHUNK else []
        raise BadInput(BadDocuments([*read.faults, *more]).format_message())
    return read


def placed(client: Client, read: Documents) -> Documents:
    """Like `with_full_names`, but raises BadInput."""
    read = with_full_names(client, read)
    if read.faults:
        raise BadInput(BadDocuments(read.faults).format_message())
    return read


def _deployed(client: Client, read: Documents) -> Documents:
    """Like `placed`, and a team's jobs that name no queue stay on theirs."""
    read = placed(client, read)
    return replace(read, good=with_queues_kept(client, read.good, team_jobs(client, read.good)))


def _change_json(change: Change) -> dict[str, Any]:
    return {
        "name": change.name,
        "created": change.created,
        "fields": {
            name: {"before": _plain(before), "after": _plain(after)}
            for name, (before, after) in change.fields.items()
        },
        "nextTimes": {
            "before": [instant_json(time) for time in change.times[0]],
            "after": [instant_json(time) for time in change.times[1]],
        },
    }


def _plain(value: Any) -> Any:
    """Converts a field's value to JSON data."""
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
