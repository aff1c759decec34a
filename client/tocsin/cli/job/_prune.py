"""`--prune` of `tocsin job apply` and `diff`: removes the jobs that the files do not define.

A job with unfinished or undone work is retired instead. An apply that defines it again resumes it.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import click

from tocsin._deploy import removals
from tocsin._deploy.owners import is_paused_by_a_person, is_retired, kept_line, reinstate, remove
from tocsin._deploy.team import is_bare
from tocsin._deploy.undo import removal_warnings
from tocsin._losses import Losses, kept_suffix, suffix, total
from tocsin._owner_labels import APP_LABEL, from_file, owner_label
from tocsin._specs import losses
from tocsin._specs.job_documents import Document, comes_after
from tocsin.cli import _complete, _output, _plan
from tocsin.cli._files import BadInput, list_files, warn
from tocsin.cli._options import labels_callback
from tocsin.cli._progress import Progress
from tocsin.errors import Conflict, FailedPrecondition, NotAllowed, NotFound
from tocsin.types import Applied, Job, JobResult, PauseCause
lazy from tocsin.client import Client

Function = TypeVar("Function", bound=Callable[..., Any])

NAMES_SHOWN = 20  # of the jobs that one other owner has

allow_empty_option = click.option(
    "--allow-empty",
    is_flag=True,
    help="Remove jobs even from a namespace in which none is defined.",
)
force_option = click.option(
    "--force",
    is_flag=True,
    help="Remove a job although another is created, which looks like a rename.",
)


def scope_options(function: Function) -> Function:
    namespace = click.option(
        "--namespace",
        default="",
        metavar="NAME",
        shell_complete=_complete.namespaces,
        help="Refuse files with jobs of other namespaces, and prune only in this one. A prune "
        "without variables only warns about such files.",
    )
    labels = click.option(
        "--label",
        "labels",
        multiple=True,
        callback=labels_callback,
        metavar="KEY=VALUE",
        help="Prune only jobs with this label.  [repeatable]",
    )
    all_owners = click.option(
        "--all-owners",
        is_flag=True,
        help="Also prune applications' jobs, and subscriptions that no file stored.",
    )
    return namespace(labels(all_owners(allow_empty_option(force_option(function)))))


def checked_files(
    paths: Sequence[str],
    namespace: str,
    labels: Mapping[str, str],
    *,
    recursive: bool,
    prune: bool,
    all_owners: bool,
    has_variables: bool,
) -> Sequence[str]:
    """Lists the job files. Raises a usage error if a prune could remove more than is meant."""
    if prune and has_variables and not namespace:
        # The same files give every environment's jobs the same labels.
        raise click.UsageError("with variables, --prune needs --namespace")
    if prune and not (namespace or labels):
        raise click.UsageError("--prune needs --namespace or --label")
    if labels and not prune:
        raise click.UsageError("--label needs --prune")
    if all_owners and not prune:
        raise click.UsageError("--all-owners needs --prune")
    listing = list_files(paths, recursive=recursive)
    if prune and listing.skipped:
        raise click.UsageError(
            "--prune would delete the jobs of the skipped files: pass --recursive or name each file"
        )
    return listing.files


def check_namespace(
    documents: Sequence[Document], namespace: str, *, prune: bool, has_variables: bool
) -> None:
    """Raises BadInput if a job is in another namespace. A prune without variables only warns."""
    others = [each for each in documents if each.name.partition("/")[0] != namespace]
    if not (namespace and others):
        return
    first = others[0]
    more = f" and {len(others) - 1:,} more are" if others[1:] else " is"
    if not (has_variables or prune) and is_bare(first):
        raise BadInput(
            f"{first.where}{more} outside the namespace {namespace}, so nothing was stored. "
            f"--namespace does not move jobs; write job: {namespace}/{first.job.name}, or use a "
            f"credential whose only namespace is {namespace}"
        )
    if has_variables or not prune:
        raise BadInput(
            f"{first.where}{more} outside the namespace {namespace}, so nothing was stored. "
            '--namespace does not move jobs; name them like "{{var.STAGE}}/report", and pass '
            f"--var STAGE={namespace}"
        )
    fix = f"to put it there, write job: {namespace}/{first.name.partition('/')[2]}"
    warn([f"{first.name}{more} outside the namespace {namespace}, which is only pruned; {fix}"])


def plan(
    client: Client,
    documents: Sequence[Document],
    namespace: str,
    labels: Mapping[str, str],
    *,
    all_owners: bool,
) -> list[Job]:
    """Returns the jobs to delete. Raises BadInput if a remaining job runs after one of them."""
    defined = {document.name: document.job for document in documents}
    stored = {job.name: job for job in client.list_jobs(namespace)}
    obsolete = {
        name: job
        for name, job in stored.items()
        if name not in defined and labels.items() <= job.labels.items()
    }
    if not all_owners:
        _leave_to_owners(obsolete, labels)
    kept = {name: job for name, job in obsolete.items() if is_paused_by_a_person(job)}
    for name, job in (stored | defined).items():
        for other in comes_after(job):
            if other in obsolete and other not in kept and name not in obsolete:
                raise BadInput(
                    f"--prune would delete {other}, but {name} runs after it; "
                    f"define {other} in the files, or remove the dependency"
                )
    for name in kept:
        warn([kept_line(obsolete.pop(name))])
    for name in obsolete:
        # Another team's job must not block this team's deployment.
        with contextlib.suppress(NotFound):
            for other in client.dependants_of(name):
                if other not in stored:
                    warn([f"--prune deletes {name}, but {other} runs after it"])
    return list(obsolete.values())


def _leave_to_owners(obsolete: dict[str, Job], selected: Mapping[str, str]) -> None:
    """Takes out and names the jobs of other owners, unless --label selects that owner."""
    others: dict[tuple[str, str], list[str]] = {}
    for job in list(obsolete.values()):
        if (label := owner_label(job)) and label not in selected.items():
            others.setdefault(label, []).append(obsolete.pop(job.name).name)
    for (key, value), names in others.items():
        owner = f"the application {value}" if key == APP_LABEL else f"their {value}"
        more = f" and {len(names) - NAMES_SHOWN:,} more" if len(names) > NAMES_SHOWN else ""
        _output.note(
            f"note: --prune leaves these to {owner} (label {key}={value}), unless you pass "
            f"--all-owners: {', '.join(names[:NAMES_SHOWN])}{more}"
        )


def count(client: Client, obsolete: Sequence[Job]) -> dict[str, Losses]:
    """What deleting each job takes with it. A job that is retired keeps all of it."""
    return losses.of_jobs(client, obsolete, keep=True)


def refuse_emptying(documents: Sequence[Document], obsolete: Sequence[Job]) -> None:
    """Raises BadInput if a namespace would lose jobs although the files define none in it."""
    emptied = removals.emptied(obsolete, (each.name for each in documents))
    problems = [
        f"the files define no job in namespace {namespace}, so --prune would remove {count:,} of "
        "its jobs; if these are the right files, pass --allow-empty"
        for namespace, count in emptied.items()
    ]
    if problems:
        raise BadInput("\n".join(problems))


def refuse_renames(client: Client, obsolete: Sequence[Job], created: Sequence[Applied]) -> None:
    """Raises BadInput if a job with waiting work seems to be replaced by a new one."""
    if not (obsolete and created):
        return
    lost = count(client, obsolete)
    problems = [
        f"{removals.rename_problem(old, new, lost[old.name])}. After a rename, keep the name: "
        f"job: {old.name}. Otherwise pass --force, and the old job is retired with its work: the "
        "new job cannot run it, so it waits until the old job is defined again"
        for old, new in removals.replaced_with_work(client, obsolete, created, lost)
    ]
    if problems:
        raise BadInput("\n".join(problems))


def confirm(
    client: Client,
    obsolete: Sequence[Job],
    results: Sequence[JobResult],
    edits: Iterable[Applied],
    *,
    yes: bool,
) -> None:
    """Prints the plan, and ends the command unless the user accepts it."""
    steps = [
        f"{'create' if result.created else 'update'} {result.name}"
        for result in results
        if result.created or result.changed
    ]
    steps += (f"resume {name}" for name in returning(client, edits))
    lost = count(client, obsolete)
    steps += (f"{verb(job, lost)} {job.name}{caveat(job, lost)}" for job in obsolete)
    _plan.review(
        steps,
        losses=total(lost[job.name] for job in obsolete if verb(job, lost) == "delete"),
        yes=yes,
        required=True,
    )


def verb(job: Job, lost: Mapping[str, Losses]) -> str:
    """What a prune would do to a job: "delete" or "retire"."""
    return "retire" if removals.owes_work(job, lost[job.name]) else "delete"


def caveat(job: Job, lost: Mapping[str, Losses]) -> str:
    if verb(job, lost) == "delete":
        return suffix(lost[job.name])
    return f" until its work is done{kept_suffix(lost[job.name])}"


def remove_all(
    client: Client, obsolete: Sequence[Job], lost: Mapping[str, Losses], *, dry_run: bool
) -> tuple[list[JobResult], dict[str, str]]:
    """Removes each job that has not changed since the plan.

    Returns the results, and "delete" or "retire" by the name of each job that was changed.
    """
    results, verbs = [], {}
    progress = Progress("pruned", len(obsolete))
    for job in obsolete:
        reason = message = ""
        try:
            if dry_run:
                verbs[job.name] = verb(job, lost)
            else:
                verbs[job.name] = "retire" if remove(client, job, PauseCause.PRUNE) else "delete"
        except NotFound:
            verbs[job.name] = "delete"  # Someone else deleted it.
        except (Conflict, FailedPrecondition, NotAllowed) as error:
            reason, message = error.reason or "REFUSED", str(error)
        if reason:
            _output.note(f"error: {job.name} was not deleted: {message}")
        results.append(
            JobResult(
                name=job.name, reason=reason, message=message, created=False, changed=not reason
            )
        )
        progress.advance()
    retired = [job for job in obsolete if verbs.get(job.name) == "retire" and not dry_run]
    for warning in removal_warnings(client, retired):
        _output.note(f"warning: {warning}")
    return results, verbs


def is_pruned(job: Job) -> bool:
    return is_retired(job, PauseCause.PRUNE)


def returning(client: Client, answers: Iterable[Applied]) -> list[str]:
    """The names of the validated jobs that an earlier prune has retired."""
    stored = [each for each in answers if not each.created]
    jobs = [each.job for each in stored if not each.changed]
    # The answer for a changed job has only its new definition.
    changed = {each.job.name for each in stored if each.changed}
    for namespace in sorted({name.partition("/")[0] for name in changed}):
        jobs += (job for job in client.list_jobs(namespace, "paused=true") if job.name in changed)
    return [job.name for job in jobs if is_pruned(job)]


def resume(client: Client, documents: Iterable[Document], *, dry_run: bool) -> Iterator[str]:
    """Resumes jobs that are defined again, and yields their names."""
    for document in documents:
        try:
            if dry_run or reinstate(client, document.name, PauseCause.PRUNE):
                yield document.name
        except NotFound:  # The cluster has just completed its deletion.
            client.apply_job(from_file(document.job))
            yield document.name
