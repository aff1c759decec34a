"""The source of `job sync`: the jobs that an application declares in its code.

A label records the owner. Creating, updating and deleting are conditional on what the plan read, so
a job that someone else creates or changes meanwhile is refused instead of overwritten, unless
that change was the same.

Only this source knows the functions that will run, so it adds their checks to those of plan.py.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial

from tocsin._deploy import doubles, retiring
from tocsin._deploy.batches import validate_all
from tocsin._deploy.code import Code, alias_clashes, with_handler_kept
from tocsin._deploy.other_jobs import OtherJobs
from tocsin._deploy.outcome import Outcome, finish, predict
from tocsin._deploy.plan import (
    Plan,
    Source,
    emptied_namespaces,
    plan_jobs,
    plan_leftovers,
    plan_removals,
    plan_returns,
)
from tocsin._deploy.renames import dev_rename_advice, rename_hints
from tocsin._deploy.team import duplicates, in_own_namespace, with_queues_kept
from tocsin._deploy.upstream import resolved
from tocsin._deploy.waiting import WaitingRuns
from tocsin._owner_labels import APP_LABEL
from tocsin._signature_label import with_signature
from tocsin._specs.job_code import Declaration, check_arguments
from tocsin._specs.job_diff import stored_job
from tocsin._specs.job_documents import Document, cycles, layers, namespace_of
from tocsin._transport.partial import collecting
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
class _Sync:
    """A deploy's plan, with what only a sync needs."""

    code: Code
    plan: Plan
    owned: Mapping[str, Job]  # the application's stored jobs
    diff: Sequence[str]
    renames: Sequence[str]


class _WarningsError(SyncError):
    @property
    def outcome(self) -> str:
        advice = "If these warnings are expected, sync once without failing on them"
        return f"{super().outcome}. {advice}"


def sync(
    client: Client,
    code: Code,
    *,
    prune: bool,
    dry_run: bool,
    allow_empty: bool,
    force: bool,
    fail_on_warning: bool,
) -> SyncReport:
    """See `Worker.sync`."""
    planned = _plan(client, code, prune=prune, allow_empty=allow_empty, force=force)
    plan = planned.plan
    if fail_on_warning:
        foreseen = _warnings(client, planned, _predict(client, plan)) + plan.outlooks.unchecked()
        if foreseen:
            raise _WarningsError([*foreseen, *planned.renames])
    outcome = _predict(client, plan) if dry_run else _apply(client, planned)
    return _report(client, planned, outcome, dry_run=dry_run)


# -- planning


def _plan(client: Client, code: Code, *, prune: bool, allow_empty: bool, force: bool) -> _Sync:
    """Changes nothing. Raises SyncError with every reason for which the sync must not begin."""
    doubts = [text for each in code.declarations for text in each.warnings]
    placed = in_own_namespace(client, [each.document for each in code.declarations])
    declarations = [
        replace(each, document=document)
        for each, document in zip(code.declarations, placed, strict=True)
    ]
    documents = resolved(client, [_owned(each, code.app) for each in declarations], doubts.append)
    errors = list(_argument_errors(declarations))
    if faults := [*duplicates(documents), *cycles(documents)]:
        raise SyncError([*errors, *map(str, faults)])
    owned = _stored_jobs(client, code.app)
    documents = with_queues_kept(client, documents, owned)
    documents = [with_handler_kept(code, each, owned.get(each.name)) for each in documents]

    name_option = cache(partial(_name_option, client, code))
    answers = validate_all(client, documents, lambda count: None, refused=_REFUSED)
    plan = plan_jobs(client, _source(code, name_option), documents, answers)
    plan.warnings[:0] = doubts
    if prune:
        declared = {document.name for document in documents}
        gone = [job for name, job in owned.items() if name not in declared]
        plan_removals(client, plan, gone, allow_empty=allow_empty, force=force)
    if not force:
        plan_leftovers(plan, owned.values())
    if not (force or code.is_for_dev):
        plan_returns(client, plan)
    _check_owners(client, plan, code.app, owned)
    _check_aliases(plan, code, owned)
    _check_waiting_runs(client, plan, code, owned, force=force or code.is_for_dev)
    if errors := [*errors, *plan.errors()]:
        raise SyncError(errors)

    diff = [line for each in plan.changed() for line in plan.change(client, each).lines()]
    return _Sync(code, plan, owned, diff, list(_renames(plan, code, name_option)))


def _source(code: Code, name_option: Callable[[str], str]) -> Source:
    def needed(job: str, follower: str) -> str:
        return (
            f"{job} is no longer declared, but {follower} runs after it; "
            "declare it again, or remove the dependency"
        )

    def emptied(namespace: str, _count: int) -> str:
        advice = "import the modules that declare them"
        if code.declarations:
            advice = (
                "an application owns its jobs in all namespaces, so give each environment its own "
                f'name, as in Worker(app="{code.app}-staging")'
            )
        return (
            f"the worker declares no jobs in the namespace {namespace}, so every job of {code.app} "
            f"there would be removed; {advice}, or pass --allow-empty (in Python, allow_empty=True)"
        )

    def renamed(old: str) -> str:
        return (
            f"After a rename, keep the job with {name_option(old)}. Otherwise pass --force (in "
            "Python, force=True)"
        )

    def doubled(found: Sequence[doubles.Double]) -> str:
        _, old = found[0]
        return f"{doubles.problem(found)}. {renamed(old.name)}"

    def renamed_in_dev(old: str) -> str:
        return dev_rename_advice(old, f"keep the job with {name_option(old)}")

    if code.is_for_dev:  # No old worker remains to finish the runs of a removed job.
        return Source(cause=None, needed=needed, renamed=renamed_in_dev, starts_workers=True)
    return Source(
        cause=PauseCause.SYNC, needed=needed, emptied=emptied, renamed=renamed, doubled=doubled
    )


def _name_option(client: Client, code: Code, job: str) -> str:
    """The same code is deployed to other namespaces, so the name is bare wherever it can be."""
    namespace = code.namespace or client._own_namespace() or "default"
    return f'name="{job.removeprefix(f"{namespace}/")}"'


def _stored_jobs(client: Client, app: str) -> dict[str, Job]:
    """A credential without a role in any namespace, such as a worker's, is first refused here."""
    try:
        with collecting(None):  # pruning needs every shard
            return {job.name: job for job in client.list_jobs(filter=f"label.{APP_LABEL}={app}")}
    except NotAllowed as error:
        if error.metadata.get("role") != "viewer":
            raise
        raise NotAllowed(_NO_EDITOR, reason=error.reason, metadata=error.metadata) from error


def _check_owners(client: Client, plan: Plan, app: str, owned: Mapping[str, Job]) -> None:
    for document, result in zip(plan.documents, plan.results, strict=True):
        if result.ok and not result.created and document.name not in owned:
            plan.refusals += _taken(client, document, app)


def _check_aliases(plan: Plan, code: Code, owned: Mapping[str, Job]) -> None:
    for document, problem in alias_clashes(code, plan.documents, owned):
        is_waived = code.is_for_dev or plan.rollbacks.includes(document.name)
        found = plan.warnings if is_waived else plan.refusals
        found.append(f"{document.where}: {problem}")


def _check_waiting_runs(
    client: Client, plan: Plan, code: Code, owned: Mapping[str, Job], *, force: bool
) -> None:
    waiting = WaitingRuns(client, code, plan.rollbacks)
    for document in plan.documents:
        if (stored := owned.get(document.name)) is not None:
            job = replace(document.job, name=document.name)
            refusals, warnings = waiting.of_declared(stored, job, force=force)
            plan.refusals += refusals
            plan.warnings += warnings


def _renames(plan: Plan, code: Code, name_option: Callable[[str], str]) -> Iterator[str]:
    # The advice for a rename would store one environment's code under the other's names.
    emptied = emptied_namespaces(plan)
    gone = [job for job in (*plan.obsolete, *plan.kept) if namespace_of(job.name) not in emptied]
    created = [answer for answer in plan.answers.values() if answer.created]
    created += (replace(plan.answers[name], returned=True) for name in plan.returning)
    return rename_hints(gone, created, name_option, is_for_dev=code.is_for_dev)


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


# -- storing


def _predict(client: Client, plan: Plan) -> Outcome:
    outcome = predict(client, plan)
    for job in plan.kept:
        if job.active_run_count:
            outcome.run_counts[job.name] = job.active_run_count
    return outcome


def _apply(client: Client, planned: _Sync) -> Outcome:
    plan = planned.plan
    for layer in layers(plan.changed()):
        _store(client, layer, planned.owned)
    outcome = finish(client, plan, plan.results)
    errors = outcome.errors()
    for job in plan.kept:  # Its upstream jobs must no longer start it.
        try:
            remaining = retiring.remove(client, job, PauseCause.SYNC)
        except _REFUSED as error:
            errors.append(f"{job.name} was not removed: {error}")
            continue
        if remaining is not None and remaining.active_run_count:
            outcome.run_counts[job.name] = remaining.active_run_count
    if errors:
        raise SyncError(errors, partial=True)
    return outcome


def _store(client: Client, documents: Sequence[Document], owned: Mapping[str, Job]) -> None:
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


# -- reporting


def _warnings(client: Client, planned: _Sync, outcome: Outcome) -> list[str]:
    """Those of the deploy, and then the undeclared jobs and runs that the new code cannot run."""
    code, plan = planned.code, planned.plan
    warnings = [*plan.warnings, *outcome.warnings]
    waiting = WaitingRuns(client, code, plan.rollbacks)
    for name in outcome.run_counts:
        warnings += waiting.warnings(name)
    with collecting(None):
        warnings += OtherJobs(code, planned.owned.values()).warnings(client, waiting)
    return [*warnings, *code.warnings]


def _report(client: Client, planned: _Sync, outcome: Outcome, *, dry_run: bool) -> SyncReport:
    plan = planned.plan
    changed = plan.changed()
    created = dict.fromkeys(document.name for document in plan.created())
    resumed, deleted = outcome.names("resume"), outcome.names("delete")
    touched = {*resumed, *(document.name for document in changed)}
    at_stake = {*deleted, *outcome.run_counts}
    return SyncReport(
        app=planned.code.app,
        dry_run=dry_run,
        created=tuple(created),
        updated=tuple(each.name for each in changed if each.name not in created),
        unchanged=tuple(sorted({each.name for each in plan.documents} - touched)),
        resumed=tuple(resumed),
        deleted=tuple(deleted),
        kept=tuple(job.name for job in plan.kept),
        paused=outcome.run_counts,
        losses={name: each for name, each in plan.lost.items() if name in at_stake},
        diff=tuple(planned.diff),
        renames=tuple(planned.renames),
        notes=tuple(plan.notes),
        warnings=tuple(_warnings(client, planned, outcome)),
        next_runs=plan.outlooks.next_runs(client, changed, dry_run=dry_run),
    )
