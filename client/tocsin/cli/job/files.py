"""`tocsin job apply` and `diff`, and the reading of job files. `tocsin._deploy` has their rules."""

import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, TypeVar

import click

from tocsin._deploy.batches import CHUNK, refusals, store_all
from tocsin._deploy.outcome import Outcome, finish, predict
from tocsin._deploy.plan import Plan, document_errors, plan_leftovers, plan_removals, plan_returns
from tocsin._deploy.team import duplicates, in_own_namespace, is_bare, team_jobs, with_queues_kept
from tocsin._deploy.upstream import resolved
from tocsin._input.files import source_name
from tocsin._input.tree import Fault
from tocsin._input.variables import read_variables
from tocsin._losses import Losses, kept_suffix, losses_json, suffix
from tocsin._specs.job_diff import Change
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
from tocsin.cli import _output
from tocsin.cli._files import BadInput, note_crontab, read_text, recursive_option, warn
from tocsin.cli._json import as_json, instant_json
from tocsin.cli._options import (
    Settings,
    global_options,
    pass_settings,
)
from tocsin.cli._progress import Progress
from tocsin.cli.job import _deploying, _mistakes, _outlook, _past, _prune
from tocsin.errors import TocsinError
from tocsin.types import JobResult
lazy from tocsin.client import Client

Function = TypeVar("Function", bound=Callable[..., Any])

CHANGES_FOUND = 9  # exit code of `job diff`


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

    --prune leaves alone the jobs of applications and crontabs, and subscriptions that no file
    stored. It retires a job that has unfinished or undone work, until that is done. Applying that
    job again resumes it. The archived runs of a pruned job are kept until they expire.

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
    with settings.client() as client:
        with _mistakes.shown_on_error(read):
            documents = _deployed(client, read).good
            _prune.check_namespace(documents, namespace, prune=prune, has_variables=has_variables)
            _note_folders(documents)
            plan = _deploying.plan_files(client, documents)
        if prune and plan.is_accepted:
            gone = _prune.undefined_jobs(
                client, documents, namespace, labels, all_owners=all_owners
            )
            plan_removals(client, plan, gone, allow_empty=allow_empty, force=force)
        if plan.is_accepted and not force:
            plan_leftovers(plan, _deploying.neighbours(client, plan))
            plan_returns(client, plan)
        _deploying.review(client, plan)
        if fail_on_warning and plan.is_accepted:
            warn(predict(client, plan).warnings)
            _outlook.enforce_none(plan.outlooks)
        is_abandoned = not (dry_run or plan.is_accepted)
        if is_abandoned:
            outcome = Outcome(plan.results)
        else:
            outcome = predict(client, plan) if dry_run else _carry_out(client, plan, yes=yes)
            _deploying.note_outcome(client, plan, outcome, dry_run=dry_run)
    rows = outcome.results + outcome.removals
    refused = [result for result in rows if not result.ok]
    shown = refused if is_abandoned else rows
    _show_results(settings, shown, plan, outcome, dry_run=dry_run, prune=prune)
    for error in (*document_errors(documents, outcome.results), *outcome.errors()):
        _output.note(f"error: {error}")
    if is_abandoned:
        _output.note(f"nothing was stored: {len(refused)} of {len(documents)} jobs are refused")
    if refused:
        ctx.exit(1)


def _carry_out(client: Client, plan: Plan, *, yes: bool) -> Outcome:
    if not yes:
        _past.confirm(_past.to_confirm(each.job for each in _deploying.starting(plan)))
    if plan.obsolete:
        _prune.confirm(plan, predict(client, plan), yes=yes)
    results = store_all(client, plan.documents, Progress("stored", len(plan.documents)).advance)
    return finish(client, plan, results, Progress("pruned", len(plan.obsolete)).advance)


def _show_results(
    settings: Settings,
    rows: Sequence[JobResult],
    plan: Plan,
    outcome: Outcome,
    *,
    dry_run: bool,
    prune: bool,
) -> None:
    verbs, lost = outcome.verbs, plan.lost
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
            **(_outlook.json_of(plan.outlooks, result.name) if result.ok else {}),
        },
        name=lambda result: result.name,
        empty="no jobs",
    )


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
            documents = _deployed(client, read).good
            _prune.check_namespace(documents, namespace, prune=prune, has_variables=has_variables)
            plan = _deploying.plan_files(client, documents)
        if prune and plan.is_accepted:
            gone = _prune.undefined_jobs(
                client, documents, namespace, labels, all_owners=all_owners
            )
            plan_removals(client, plan, gone, allow_empty=allow_empty, force=force)
        if plan.is_accepted and not force:
            plan_leftovers(plan, _deploying.neighbours(client, plan))
            plan_returns(client, plan)
        _deploying.review(client, plan)
        _deploying.require_valid(plan)
        outcome = predict(client, plan)
        warn(outcome.warnings)
        changes = _changes(client, plan)
    _show_changes(settings, changes, plan, outcome, prune=prune)
    if fail_on_warning:
        _outlook.enforce_none(plan.outlooks)
    _deploying.print_notes(plan)
    if changes:
        ctx.exit(CHANGES_FOUND)


def _changes(client: Client, plan: Plan) -> list[Change]:
    """One for each job that would be stored or resumed, and an empty one for each removal."""
    names = {*plan.returning, *(document.name for document in plan.changed())}
    changes = [plan.change(client, each) for each in plan.documents if each.name in names]
    return changes + [Change(job.name, False, {}, {}, ((), ())) for job in plan.obsolete]


def _show_changes(
    settings: Settings, changes: Sequence[Change], plan: Plan, outcome: Outcome, *, prune: bool
) -> None:
    verbs, lost = outcome.verbs, plan.lost
    if settings.output in ("json", "yaml"):
        _output.show_list(
            settings,
            changes,
            [],
            to_json=lambda each: (
                _change_json(each)
                | _verbs_json(verbs.get(each.name), lost.get(each.name), prune=prune)
                | _outlook.json_of(plan.outlooks, each.name)
            ),
            name=lambda change: change.name,
            empty="no changes",
        )
    elif settings.output == "name":
        for change in changes:
            click.echo(change.name)
    else:
        for change in changes:
            for line in _lines(change, verbs.get(change.name, ""), lost):
                click.echo(_output.safe(line))
        if not changes:
            _output.note("no changes")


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
            return refusals(good, _deploying.answers(client, good, names))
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


def _lines(change: Change, verb: str, lost: Mapping[str, Losses]) -> Iterator[str]:
    if verb in ("delete", "retire"):
        retired = ": retired" if verb == "retire" else ""
        yield f"- {change.name}{retired}{_prune.caveat(verb, lost[change.name])}"
        return
    yield from change.lines()
    if verb == "resume":
        yield "  (it resumes, because only a deploy paused it)"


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
