"""Makes an application's stored jobs match the jobs that its code declares.

A label records the owner. Creating, updating and deleting are conditional on what the plan read, so
a job that someone else creates or changes meanwhile is refused instead of overwritten.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tocsin._owner_labels import APP_LABEL
from tocsin._specs import job_merging as merging
from tocsin._specs import losses
from tocsin._specs.job_apply import refusals, validate_all
from tocsin._specs.job_code import Declaration, check_arguments
from tocsin._specs.job_diff import change_of, stored_job
from tocsin._specs.job_documents import Document, comes_after, cycles, layers
from tocsin._specs.job_others import OtherJobs
from tocsin._specs.job_owners import is_paused_by_a_person, is_retired, kept_line, reinstate, remove
from tocsin._specs.job_renames import rename_hints
from tocsin._specs.job_stranded import review_edits
from tocsin._specs.job_upstream import resolved
from tocsin._specs.job_waiting import WaitingRuns
from tocsin._transport import partial
from tocsin.errors import (
    AlreadyExists,
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    NotAllowed,
    NotFound,
    SyncError,
)
from tocsin.schedule import At
from tocsin.sync_report import SyncReport
from tocsin.types import Applied, Job, PauseCause

if TYPE_CHECKING:
    from tocsin.client import Client

_DEPLOYS = PauseCause.SYNC, PauseCause.PRUNE
_REFUSED = (AlreadyExists, Conflict, FailedPrecondition, InvalidArgument, NotAllowed, NotFound)


def sync(
    client: Client,
    app: str,
    declarations: Sequence[Declaration],
    *,
    handlers: Mapping[str, Any],
    queues: Collection[str],
    prune: bool,
    dry_run: bool,
    allow_empty: bool,
    move_runs: bool = False,
    keep_paused_times: bool = False,
) -> SyncReport:
    """See `Worker.sync`."""
    ambiguous: list[str] = []
    documents = [_owned(each.document, app) for each in declarations]
    documents = resolved(client, documents, ambiguous.append)
    errors = list(_argument_errors(declarations))
    if circular := cycles(documents):
        raise SyncError([*errors, *map(str, circular)])
    with partial.collecting(None):  # pruning needs every shard
        owned = {job.name: job for job in client.list_jobs(filter=f"label.{APP_LABEL}={app}")}
    declared = {document.name for document in documents}
    obsolete = [job for name, job in owned.items() if prune and name not in declared]
    if obsolete and not declared and not allow_empty:
        errors.append(
            f"the worker declares no jobs, so every job of {app} would be removed; import the "
            "modules that declare them, or pass --allow-empty (in Python, allow_empty=True)"
        )
    answers = list(
        validate_all(
            client,
            documents,
            lambda count: None,
            refused=_REFUSED,
            keep_paused_times=keep_paused_times,
        )
    )
    valid = [
        (document, answer)
        for document, answer in zip(documents, answers, strict=True)
        if isinstance(answer, Applied)
    ]
    errors += map(str, refusals(documents, answers))
    errors += [
        _taken(client, document, app)
        for document, answer in valid
        if not answer.created and document.name not in owned
    ]
    errors += _needed(client, documents, obsolete)
    if errors:
        raise SyncError(errors)

    changed = {document.name: answer for document, answer in valid if _differs(answer)}
    changes = [
        change_of(client, document.job, answer) for document, answer in valid if _differs(answer)
    ]
    resumed = [
        name for name, job in owned.items() if name in declared and is_retired(job, *_DEPLOYS)
    ]
    paused = {job.name: job.active_run_count for job in obsolete if job.active_run_count}
    kept = {job.name: job for job in obsolete if is_paused_by_a_person(job)}
    lost = losses.of_jobs(client, obsolete, keep=True)
    if not dry_run:
        for layer in layers(documents):
            _store(
                client,
                [document for document in layer if document.name in changed],
                owned,
                keep_paused_times=keep_paused_times,
            )
        resumed = [name for name in resumed if reinstate(client, name, *_DEPLOYS)]
        paused = _remove_all(client, obsolete)
    reviewed = (
        _with_code_warnings(each, answer)
        for each, (_, answer) in zip(declarations, valid, strict=True)
    )
    review = review_edits(client, reviewed, move=move_runs, dry_run=dry_run)
    busy = [name for name, job in owned.items() if job.active_run_count and name in declared]
    # An unchanged job's runs are not stranded while an old worker still has their handler.
    for name in busy if move_runs and not dry_run else ():
        if name not in changed and (count := client.move_runs(name)):
            review.moved[name] = review.moved.get(name, 0) + count
    handled = declared if move_runs and dry_run else review.stranded
    waiting = WaitingRuns(client, declarations, handlers)
    unfit = [
        warning
        for name in (*busy, *paused)
        for warning in waiting.warnings(name, check_handlers=name not in handled)
    ]
    others = OtherJobs(app, declarations, owned.values(), handlers=handlers, queues=queues)
    with partial.collecting(None):
        unfit += others.warnings(client, waiting)
    remaining = {*paused, *kept}
    emptied = {job.name.partition("/")[0] for job in obsolete if job.name not in kept}
    emptied -= {name.partition("/")[0] for name in declared}
    # The advice for a rename would store one environment's code under the other's names.
    renamed = [job for job in obsolete if job.name.partition("/")[0] not in emptied]
    return SyncReport(
        app=app,
        dry_run=dry_run,
        created=tuple(name for name, answer in changed.items() if answer.created),
        updated=tuple(name for name, answer in changed.items() if not answer.created),
        unchanged=tuple(sorted(declared - changed.keys() - set(resumed))),
        resumed=tuple(resumed),
        deleted=tuple(job.name for job in obsolete if job.name not in remaining),
        kept=tuple(kept),
        paused=paused,
        losses={name: each for name, each in lost.items() if name in paused or name not in kept},
        diff=tuple(line for change in changes for line in change.lines()),
        moved=review.moved,
        renames=tuple(rename_hints(renamed, [one.job for one in changed.values() if one.created])),
        warnings=(
            *(text for each in declarations for text in each.warnings),
            *ambiguous,
            *map(kept_line, kept.values()),
            *review.warnings,
            *unfit,
            *(_emptied_warning(app, each, dry_run=dry_run) for each in sorted(emptied)),
        ),
    )


def _emptied_warning(app: str, namespace: str, *, dry_run: bool) -> str:
    return (
        f"this sync {'would remove' if dry_run else 'removes'} every job of {app} in the namespace "
        f"{namespace}, because the code declares none there. An application owns its jobs in all "
        f'namespaces, so give each environment its own name, as in Worker(app="{app}-staging"). '
        f'To undo the removal, sync the code and settings of {namespace} again, with app="{app}"; '
        "then backfill the times since the removal"
    )


def _owned(document: Document, app: str) -> Document:
    job = document.job
    return replace(document, job=replace(job, labels={**job.labels, APP_LABEL: app}))


def _with_code_warnings(declaration: Declaration, answer: Applied) -> Applied:
    """Adds the warning about merged times for a function, whose code the cluster cannot see."""
    job = answer.job
    repeats = any(not isinstance(each, At) for each in job.schedules)
    written, effective = _policies(declaration.document.job), _policies(job)
    found = merging.merge_warnings(merging.USES_TIME, written, effective)
    is_reported = any(
        each.startswith((merging.IS_NEEDED, merging.USES_TIME)) for each in job.warnings
    )
    if not (declaration.uses_time and repeats) or is_reported:
        return answer
    return replace(answer, job=replace(job, warnings=(*job.warnings, *found)))


def _policies(job: Job) -> merging.Policies:
    return merging.Policies(job.misfire_policy.lower(), job.overlap_policy.lower())


def _differs(answer: Applied) -> bool:
    return answer.created or answer.changed


def _argument_errors(declarations: Sequence[Declaration]) -> Iterator[str]:
    for each in declarations:
        try:
            check_arguments(each.parameters, each.document.job)
        except (TypeError, ValueError) as error:
            yield f"{each.document.where}: args: {error}"


def _taken(client: Client, document: Document, app: str) -> str:
    job = stored_job(client, document.name)
    owner = job.labels.get(APP_LABEL) if job else None
    whose = f"belongs to the application {owner}" if owner else "was not created by a sync"
    return (
        f"{document.where}: job {document.name} exists and {whose}; choose another name, or hand "
        f"it over with `tocsin job update {document.name} --label {APP_LABEL}={app}`"
    )


def _needed(
    client: Client, documents: Sequence[Document], obsolete: Sequence[Job]
) -> Iterator[str]:
    """An error for each remaining job that runs after a removed one."""
    replaced = {job.name for job in obsolete} | {document.name for document in documents}
    for job in obsolete:
        try:
            others = [name for name in client.dependants_of(job.name) if name not in replaced]
        except NotFound:
            others = []
        others += [each.name for each in documents if job.name in comes_after(each.job)]
        for name in others:
            yield (
                f"{job.name} is no longer declared, but {name} runs after it; "
                "declare it again, or remove the dependency"
            )


def _store(
    client: Client,
    documents: Sequence[Document],
    owned: Mapping[str, Job],
    *,
    keep_paused_times: bool,
) -> None:
    for document in documents:
        try:
            if before := owned.get(document.name):
                client.apply_job(
                    replace(document.job, etag=before.etag), keep_paused_times=keep_paused_times
                )
            else:
                client.create_job(document.job)
        except _REFUSED as error:
            message = f"{document.where}: {document.explain(str(error))}"
            raise SyncError([message], partial=True) from error


def _remove_all(client: Client, obsolete: Sequence[Job]) -> dict[str, int]:
    """Returns the number of unfinished runs of each job that could not be deleted yet."""
    paused, errors = {}, []
    for job in obsolete:
        try:
            if (remaining := remove(client, job, PauseCause.SYNC)) and (
                remaining.active_run_count or not is_paused_by_a_person(job)
            ):
                paused[job.name] = remaining.active_run_count
        except NotFound:
            pass  # Someone else deleted it.
        except _REFUSED as error:
            errors.append(f"{job.name} was not removed: {error}")
    if errors:
        raise SyncError(errors, partial=True)
    return paused
