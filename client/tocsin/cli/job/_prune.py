"""`--prune` of `tocsin job apply` and `diff`: its options, its scope and its confirmation."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

import click

from tocsin._deploy.outcome import Outcome
from tocsin._deploy.plan import Plan
from tocsin._deploy.team import is_bare
from tocsin._input.files import require_target
from tocsin._losses import Losses, retired_suffix, suffix, total
from tocsin._owner_labels import APP_LABEL, owner_label
from tocsin._scripts import CRONTAB_LABEL
from tocsin._specs.job_documents import Document
from tocsin.cli import _complete, _output, _plan
from tocsin.cli._files import BadInput, file_errors, list_files, warn
from tocsin.cli._options import labels_callback
from tocsin.types import Job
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
    help="Continue although a new job looks like a renamed one.",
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
        help="Also prune the jobs of applications and crontabs, and subscriptions that no file "
        "stored.",
    )
    return namespace(labels(all_owners(allow_empty_option(force_option(function)))))


@file_errors()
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
    if prune:
        for name in listing.ignored:
            require_target(Path(name))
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


def undefined_jobs(
    client: Client,
    documents: Sequence[Document],
    namespace: str,
    labels: Mapping[str, str],
    *,
    all_owners: bool,
) -> list[Job]:
    """The stored jobs in the prune's scope that the files do not define."""
    defined = {document.name for document in documents}
    gone = {
        job.name: job
        for job in client.list_jobs(namespace)
        if job.name not in defined and labels.items() <= job.labels.items()
    }
    if not all_owners:
        _leave_to_owners(gone, labels)
    return list(gone.values())


def _leave_to_owners(obsolete: dict[str, Job], selected: Mapping[str, str]) -> None:
    """Takes out and names the jobs of other owners, unless --label selects that owner."""
    others: dict[tuple[str, str], list[str]] = {}
    for job in list(obsolete.values()):
        if (label := owner_label(job)) and label not in selected.items():
            others.setdefault(label, []).append(obsolete.pop(job.name).name)
    for (key, value), names in others.items():
        kinds = {APP_LABEL: "the application", CRONTAB_LABEL: "the crontab"}
        owner = f"{kinds.get(key, 'their')} {value}"
        more = f" and {len(names) - NAMES_SHOWN:,} more" if len(names) > NAMES_SHOWN else ""
        _output.note(
            f"note: --prune leaves these to {owner} (label {key}={value}), unless you pass "
            f"--all-owners: {', '.join(names[:NAMES_SHOWN])}{more}"
        )


def confirm(plan: Plan, predicted: Outcome, *, yes: bool) -> None:
    """Prints the plan, and ends the command unless the user accepts it."""
    steps = [
        f"{'create' if result.created else 'update'} {result.name}"
        for result in plan.results
        if result.created or result.changed
    ]
    steps += (f"resume {name}" for name in plan.returning)
    for job in plan.obsolete:
        verb = predicted.verbs[job.name]
        steps.append(f"{verb} {job.name}{caveat(verb, plan.lost[job.name])}")
    losses = total(plan.lost[name] for name in predicted.names("delete"))
    _plan.review(steps, losses=losses, yes=yes, required=True)


def caveat(verb: str, lost: Losses) -> str:
    """What deleting a job takes with it, or retiring it keeps."""
    if verb == "delete":
        return suffix(lost)
    return retired_suffix(lost)
