"""Makes an application's stored jobs match the jobs that its code declares.

A label records the owner. Creating, updating and deleting are conditional on what the plan read, so
a job that someone else creates or changes meanwhile is refused instead of overwritten, unless
that change was the same.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from tocsin._deploy import removals
from tocsin._deploy.batches import refusals, validate_all
from tocsin._deploy.mistakes import Judge
from tocsin._deploy.other_jobs import OtherJobs
from tocsin._deploy.outlook import Outlooks
from tocsin._deploy.owners import (
    DEPLOYS,
    is_paused_by_a_person,
    is_retired,
    kept_line,
    reinstate,
    remove,
)
from tocsin._deploy.renames import rename_hints
from tocsin._deploy.stranded import review_edits
from tocsin._deploy.team import displaced, duplicates, in_own_namespace, with_queues_kept
from tocsin._deploy.undo import removal_warnings
from tocsin._deploy.upstream import resolved
from tocsin._deploy.waiting import WaitingRuns
from tocsin._losses import Losses
from tocsin._owner_labels import APP_LABEL
from tocsin._signature_label import with_signature
from tocsin._specs import losses
from tocsin._specs.job_code import Declaration, check_arguments
from tocsin._specs.job_diff import Change, change_of, stored_job
from tocsin._specs.job_documents import Document, comes_after, cycles, layers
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
from tocsin.sync_report import SyncReport
from tocsin.types import Applied, Job, PauseCause
lazy from tocsin.client import Client

_REFUSED = (AlreadyExists, Conflict, FailedPrecondition, InvalidArgument, NotAllowed, NotFound)
_NO_EDITOR = (
    "a sync needs the role editor in the namespace of its jobs, and this credential has no role in "
    "any namespace; use your team's editor credential instead of a worker's"
)


@dataclass(frozen=True)
class _Plan:
    """What a sync would change. `documents` and `answers` are in the order of `declarations`."""

    app: str
    declarations: Sequence[Declaration]
    documents: Sequence[Document]
    answers: Sequence[Applied]  # from the cluster's validation
    declared: set[str]
    owned: Mapping[str, Job]  # the application's stored jobs
    obsolete: Sequence[Job]
    changed: Mapping[str, Applied]  # includes the new jobs
    changes: Sequence[Change]
    lost: Mapping[str, Losses]
    doubts: Sequence[str]  # warnings about the names in `after`, and mistakes that pass
    outlooks: Outlooks

    def returning(self) -> list[str]:
        """The declared jobs that an earlier deploy has paused."""
        return [job.name for job in self._staying() if is_retired(job, *DEPLOYS)]

    def _staying(self) -> list[Job]:
        return [job for job in self.owned.values() if job.name in self.declared]


@dataclass(frozen=True)
class _Outcome:
    resumed: Sequence[str]
    paused: dict[str, int]  # the unfinished runs of each obsolete job that cannot be deleted yet


class _WarningsError(SyncError):
    @property
    def outcome(self) -> str:
        advice = "If these warnings are expected, sync once without failing on them"
        return f"{super().outcome}. {advice}"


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
    force: bool = False,
    fail_on_warning: bool = False,
    code_warnings: Sequence[str] = (),
) -> SyncReport:
    """See `Worker.sync`. `code_warnings` are those that the worker has found itself."""
    plan = _plan(
        client,
        app,
        declarations,
        prune=prune,
        allow_empty=allow_empty,
        force=force,
    )
    if fail_on_warning:
        foreseen = _foreseen(client, plan, handlers=handlers, queues=queues)
        if foreseen or code_warnings:
            raise _WarningsError([*foreseen, *code_warnings, *_renames(plan)])
    outcome = _predict(plan) if dry_run else _apply(client, plan)
    review = review_edits(client, plan.answers, dry_run=dry_run)
    unfit = _unfit_warnings(client, plan, outcome, handlers=handlers, queues=queues)
    if not dry_run:
        unfit += removal_warnings(client, (plan.owned[name] for name in outcome.paused))
    report = _report(plan, outcome, review, unfit, dry_run=dry_run)
    report = replace(report, warnings=(*report.warnings, *code_warnings))
    changed = (each for each in plan.documents if each.name in plan.changed)
    return replace(report, next_runs=plan.outlooks.next_runs(client, changed, dry_run=dry_run))


def _plan(
    client: Client,
    app: str,
    declarations: Sequence[Declaration],
    *,
    prune: bool,
    allow_empty: bool,
    force: bool,
) -> _Plan:
    """Changes nothing. Raises SyncError with every reason for which the sync must not begin."""
    doubts: list[str] = []
    placed = in_own_namespace(client, [each.document for each in declarations])
    declarations = [
        replace(each, document=document)
        for each, document in zip(declarations, placed, strict=True)
    ]
    documents = [_owned(each, app) for each in declarations]
    documents = resolved(client, documents, doubts.append)
    errors = list(_argument_errors(declarations))
    if faults := [*duplicates(documents), *cycles(documents)]:
        raise SyncError([*errors, *map(str, faults)])
    owned = _stored_jobs(client, app)
    documents = with_queues_kept(client, documents, owned)
    declared = {document.name for document in documents}
    obsolete = [job for name, job in owned.items() if prune and name not in declared]
    if not allow_empty:
        errors += _emptied_errors(app, obsolete, declared)
    answers, refused = _validate(client, app, documents, owned, doubts)
    errors += refused
    errors += _needed(client, documents, obsolete)
    created = {answer.job.name for answer in answers if answer.created}
    new = (document for document in documents if document.name in created)
    errors += map(str, displaced(new, obsolete))
    lost = losses.of_jobs(client, obsolete, keep=True)
    if not force:
        errors += _rename_errors(client, obsolete, answers, lost)
    waiting = WaitingRuns(client, declarations, ())
    for document in documents:
        stored, job = owned.get(document.name), replace(document.job, name=document.name)
        if stored is not None:
            unfit, warnings = waiting.of_declared(stored, job, force=force)
            errors += unfit
            doubts += warnings
    if errors:
        raise SyncError(errors)

    pairs = zip(documents, answers, strict=True)
    differing = [(document, answer) for document, answer in pairs if _differs(answer)]
    outlooks = Outlooks(answers)
    outlooks.resume(name for name, job in owned.items() if is_retired(job, *DEPLOYS))
    return _Plan(
        app=app,
        declarations=declarations,
        documents=documents,
        answers=answers,
        declared=declared,
        owned=owned,
        obsolete=obsolete,
        changed={document.name: answer for document, answer in differing},
        changes=[
            change_of(client, document.job, answer, fires=outlooks.fires(document.name))
            for document, answer in differing
        ],
        lost=lost,
        doubts=doubts,
        outlooks=outlooks,
    )


def _stored_jobs(client: Client, app: str) -> dict[str, Job]:
    """A credential without a role in any namespace, such as a worker's, is first refused here."""
    try:
        with partial.collecting(None):  # pruning needs every shard
            return {job.name: job for job in client.list_jobs(filter=f"label.{APP_LABEL}={app}")}
    except NotAllowed as error:
        if error.metadata.get("role") != "viewer":
            raise
        raise NotAllowed(_NO_EDITOR, reason=error.reason, metadata=error.metadata) from error


def _validate(
    client: Client,
    app: str,
    documents: Sequence[Document],
    owned: Collection[str],
    doubts: list[str],
) -> tuple[list[Applied], list[str]]:
    """The answers for the valid jobs, and an error for each that is invalid, mistaken or another's.

    It adds the mistakes that do not refuse the sync to `doubts`.
    """
    answers = list(validate_all(client, documents, lambda count: None, refused=_REFUSED))
    errors = [str(fault) for fault in refusals(documents, answers)]
    valid, judge = [], Judge(client)
    for document, answer in zip(documents, answers, strict=True):
        if not isinstance(answer, Applied):
            continue
        valid.append(answer)
        if not answer.created and document.name not in owned:
            errors += _taken(client, document, app)
        verdict = judge.verdict(document, answer)
        errors += (f"{document.where}: {each}" for each in verdict.errors)
        doubts += verdict.warnings
    return valid, errors


def _foreseen(
    client: Client, plan: _Plan, *, handlers: Mapping[str, Any], queues: Collection[str]
) -> list[str]:
    """The warnings that carrying out the plan would give, and the jobs that cannot be checked."""
    outcome = _predict(plan)
    review = review_edits(client, plan.answers, dry_run=True)
    unfit = _unfit_warnings(client, plan, outcome, handlers=handlers, queues=queues)
    report = _report(plan, outcome, review, unfit, dry_run=True)
    return [*report.warnings, *plan.outlooks.unchecked()]


def _predict(plan: _Plan) -> _Outcome:
    staying = (job for job in plan.obsolete if _would_stay(job, plan.lost[job.name]))
    paused = {job.name: job.active_run_count for job in staying}
    return _Outcome(plan.returning(), paused)


def _would_stay(job: Job, lost: Losses) -> bool:
    if is_paused_by_a_person(job):
        return job.active_run_count > 0
    return removals.owes_work(job, lost)


def _apply(client: Client, plan: _Plan) -> _Outcome:
    """Removes the obsolete jobs last, so that nothing is deleted if storing fails."""
    for layer in layers(plan.documents):
        changed = [document for document in layer if document.name in plan.changed]
        _store(client, changed, plan.owned)
    resumed = list(_reinstate_all(client, plan))
    paused = _remove_all(client, plan.obsolete)
    return _Outcome(resumed, paused)


def _unfit_warnings(
    client: Client,
    plan: _Plan,
    outcome: _Outcome,
    *,
    handlers: Mapping[str, Any],
    queues: Collection[str],
) -> list[str]:
    """Warns of the undeclared jobs that the new code cannot run, and of their waiting runs."""
    waiting = WaitingRuns(client, plan.declarations, handlers)
    warnings: list[str] = []
    for name in outcome.paused:
        warnings += waiting.warnings(name)
    owned = plan.owned.values()
    others = OtherJobs(plan.app, plan.declarations, owned, handlers=handlers, queues=queues)
    with partial.collecting(None):
        warnings += others.warnings(client, waiting)
    return warnings


def _emptied_errors(app: str, obsolete: Sequence[Job], declared: Collection[str]) -> Iterator[str]:
    advice = "import the modules that declare them"
    if declared:
        advice = (
            "an application owns its jobs in all namespaces, so give each environment its own "
            f'name, as in Worker(app="{app}-staging")'
        )
    for namespace in removals.emptied(obsolete, declared):
        yield (
            f"the worker declares no jobs in the namespace {namespace}, so every job of {app} "
            f"there would be removed; {advice}, or pass --allow-empty (in Python, allow_empty=True)"
        )


def _rename_errors(
    client: Client, obsolete: Sequence[Job], answers: Sequence[Applied], lost: Mapping[str, Losses]
) -> Iterator[str]:
    for old, new in removals.replaced_with_work(client, obsolete, answers, lost):
        yield (
            f"{removals.rename_problem(old, new, lost[old.name])}. After a rename, keep the "
            f'job with name="{old.name}", handler="{old.handler}". Otherwise pass --force (in '
            "Python, force=True), and the old job is retired with its work: the new job cannot "
            "run it, so it waits until the old job is declared again"
        )


def _renames(plan: _Plan) -> Iterator[str]:
    # The advice for a rename would store one environment's code under the other's names.
    emptied = removals.emptied(plan.obsolete, plan.declared)
    renamed = [job for job in plan.obsolete if job.name.partition("/")[0] not in emptied]
    return rename_hints(renamed, [answer for answer in plan.changed.values() if answer.created])


def _report(
    plan: _Plan, outcome: _Outcome, review: Sequence[str], unfit: Sequence[str], *, dry_run: bool
) -> SyncReport:
    created = dict.fromkeys(name for name, answer in plan.changed.items() if answer.created)
    kept = {job.name: job for job in plan.obsolete if is_paused_by_a_person(job)}
    removed = [job.name for job in plan.obsolete if job.name not in kept]
    deleted = tuple(name for name in removed if name not in outcome.paused)
    at_stake = {*removed, *outcome.paused}
    return SyncReport(
        app=plan.app,
        dry_run=dry_run,
        created=tuple(created),
        updated=tuple(name for name in plan.changed if name not in created),
        unchanged=tuple(sorted(plan.declared - plan.changed.keys() - set(outcome.resumed))),
        resumed=tuple(outcome.resumed),
        deleted=deleted,
        kept=tuple(kept),
        paused=outcome.paused,
        losses={name: each for name, each in plan.lost.items() if name in at_stake},
        diff=tuple(line for change in plan.changes for line in change.lines()),
        renames=tuple(_renames(plan)),
        notes=tuple(plan.outlooks.notes()),
        warnings=(
            *(text for each in plan.declarations for text in each.warnings),
            *plan.doubts,
            *plan.outlooks.warnings(),
            *map(kept_line, kept.values()),
            *review,
            *unfit,
            *removals.schedule_warnings(plan.obsolete),
        ),
    )


def _owned(declaration: Declaration, app: str) -> Document:
    document = declaration.document
    job = replace(document.job, labels={**document.job.labels, APP_LABEL: app})
    return replace(document, job=with_signature(job, declaration.parameters))


def _differs(answer: Applied) -> bool:
    return answer.created or answer.changed


def _argument_errors(declarations: Sequence[Declaration]) -> Iterator[str]:
    for each in declarations:
        try:
            check_arguments(each.parameters, each.document.job)
        except (TypeError, ValueError) as error:
            yield f"{each.document.where}: args: {error}"


def _taken(client: Client, document: Document, app: str) -> Iterator[str]:
    job = stored_job(client, document.name)
    owner = job.labels.get(APP_LABEL) if job else None
    if owner == app:
        return  # Another sync of this application has just created it.
    whose = f"belongs to the application {owner}" if owner else "was not created by a sync"
    advice = f"choose another name, or hand it over with `tocsin job update {document.name} "
    advice += f"--label {APP_LABEL}={app}`"
    if owner:
        check = "if that is another environment, deploy with this one's credential and namespace"
        advice = f"{check}; otherwise {advice}"
    yield f"{document.where}: job {document.name} exists and {whose}; {advice}"


def _needed(
    client: Client, documents: Sequence[Document], obsolete: Sequence[Job]
) -> Iterator[str]:
    """An error for each remaining job that runs after a removed one."""
    replaced = {job.name for job in obsolete} | {document.name for document in documents}
    leaving = {job.name for job in removals.newly_removed(obsolete)}
    for job in obsolete:
        if is_paused_by_a_person(job):
            continue  # It is kept.
        others = [each.name for each in documents if job.name in comes_after(each.job)]
        if job.name in leaving:
            with suppress(NotFound):
                others += (name for name in client.dependants_of(job.name) if name not in replaced)
        for name in others:
            yield (
                f"{job.name} is no longer declared, but {name} runs after it; "
                "declare it again, or remove the dependency"
            )


def _store(
    client: Client,
    documents: Sequence[Document],
    owned: Mapping[str, Job],
) -> None:
    for document in documents:
        try:
            _store_one(client, document.job, owned.get(document.name))
        except _REFUSED as error:
            message = f"{document.where}: {document.explain(str(error))}"
            raise SyncError([message], partial=True) from error


def _store_one(client: Client, job: Job, before: Job | None) -> None:
    try:
        if before is None:
            client.create_job(job)
        else:
            client.apply_job(replace(job, etag=before.etag))
    except AlreadyExists, Conflict:
        # Replicas that sync the same code at once agree, so only a different change is refused.
        if _differs(client.apply_job(job, validate_only=True)):
            raise
    except NotFound:
        if before is None or not before.retired:
            raise
        _store_one(client, job, None)  # The cluster has just completed its deletion.


def _reinstate_all(client: Client, plan: _Plan) -> Iterator[str]:
    """Brings back the retired jobs that are declared again, and yields their names."""
    documents = {each.name: each for each in plan.documents}
    for name in plan.returning():
        try:
            if reinstate(client, name, *DEPLOYS):
                yield name
        except NotFound:  # The cluster has just completed its deletion.
            _store(client, [documents[name]], {})
            yield name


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
