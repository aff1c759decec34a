"""Decides what a deploy will do, and whether it may. It changes nothing, and prints nothing.

A deploy makes the stored jobs match those that a source defines. The sources are an application's
code (`job sync`), job files (`job apply`, `job diff` and `tocsin dev`) and a crontab. A check that
one of them lacked would let it destroy what the others protect, so they all plan here. For the
same reason a dry run has no path of its own: it prints the plan that a real deploy carries out.

A source takes these steps:

    plan = plan_jobs(client, source, documents, answers)
    plan_removals(client, plan, gone)                       if it prunes
    plan_leftovers(plan, stored)                            unless it is forced
    plan_returns(client, plan)                              likewise, and not for a crontab
    ...                                                     stop unless `plan.is_accepted`
    outcome = predict(plan)                                 in a dry run, and otherwise
    outcome = finish(client, plan, store(plan))             (both are in outcome.py)

Storing stays with the source, because the differences are documented: a sync writes each job
conditionally, files go in batches, and a crontab import undoes a partial store. A source also keeps
the checks that need what only it has, such as the signatures of an application's functions.

To add a check, write a function that adds to the plan's `refusals`, `warnings` or `notes`, and call
it from one of these steps. A deploy can have 100,000 jobs, so call the cluster only about those
that the check concerns. A check that could block a rollback asks `plan.rollbacks`.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from tocsin._deploy import mistakes, removals
from tocsin._deploy.batches import result_of
from tocsin._deploy.doubles import (
    Double,
    has_same_times,
    return_problem,
    starts_by_itself,
    with_same_work,
)
from tocsin._deploy.outlook import Outlooks
from tocsin._deploy.owners import DEPLOYS, is_paused_by_a_person, is_retired, kept_line
from tocsin._deploy.rollbacks import Rollbacks
from tocsin._deploy.schedules import cron_warnings
from tocsin._deploy.stranded import grouped, is_edit
from tocsin._deploy.team import displaced
from tocsin._deploy.workers import missing_workers
from tocsin._losses import Losses
from tocsin._owner_labels import APP_LABEL
from tocsin._specs import losses
from tocsin._specs.job_diff import Change, change_of, stored_job
from tocsin._specs.job_documents import Document, comes_after, namespace_of
from tocsin.errors import ApiError, NotFound
from tocsin.types import Applied, Job, JobResult, PauseCause
lazy from tocsin.client import Client


@dataclass(frozen=True, kw_only=True)
class Source:
    """How a kind of source removes jobs, and how it words the refusals.

    Attributes:
        cause: What a removed job with work is retired for. With None, it is deleted with its work.
        needed: The refusal for a removed job and a job that runs after it.
        emptied: The refusal for a namespace that would lose this many jobs, and keep none of the
            source's. With None, that is allowed.
        renamed: The advice in the refusal of a likely rename, for the old job's full name. If there
            is a `cause`, it ends with the option that waives the refusal, whose effect follows.
            With None, a new job is never taken for a renamed one.
        doubles: Pairs new jobs with the stored ones that they were probably meant to replace.
        doubled: The refusal for those pairs, if the stored jobs would stay. With None, that is
            allowed.
        starts_workers: The workers of its jobs start right after the deploy, so none is missing.
    """

    cause: PauseCause | None
    needed: Callable[[str, str], str]
    emptied: Callable[[str, int], str] | None = None
    renamed: Callable[[str], str] | None = None
    doubles: Callable[[Sequence[Job], Iterable[Job]], Iterable[Double]] = with_same_work
    doubled: Callable[[Sequence[Double]], str] | None = None
    starts_workers: bool = False


@dataclass
class Plan:
    """What a deploy finds before it changes anything.

    Attributes:
        results: For each document, whether it is refused, new, changed or unchanged.
        answers: By job, the cluster's answers that say more than "unchanged".
        returning: The defined jobs that an earlier deploy has retired.
        obsolete: The jobs to remove.
        kept: The jobs that are no longer defined, but stay because a person paused them.
        lost: What deleting each obsolete or kept job would take with it.
        refusals: The reasons not to remove jobs. A document's own refusal is in `results`.
        warnings: What may be a mistake. They fail a deploy with `--fail-on-warning`.
        notes: What the user should know, but is usually intended.
    """

    source: Source
    documents: Sequence[Document]
    rollbacks: Rollbacks
    results: list[JobResult] = field(default_factory=list)
    answers: dict[str, Applied] = field(default_factory=dict)
    outlooks: Outlooks = field(default_factory=Outlooks)
    returning: list[str] = field(default_factory=list)
    obsolete: list[Job] = field(default_factory=list)
    kept: list[Job] = field(default_factory=list)
    lost: dict[str, Losses] = field(default_factory=dict)
    refusals: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    @property
    def is_accepted(self) -> bool:
        return not self.refusals and all(result.ok for result in self.results)

    def errors(self) -> list[str]:
        """Every reason for which the deploy must not begin."""
        return [*document_errors(self.documents, self.results), *self.refusals]

    def changed(self) -> list[Document]:
        """The documents that create or update a job."""
        pairs = zip(self.documents, self.results, strict=True)
        return [document for document, result in pairs if result.created or result.changed]

    def created(self) -> list[Document]:
        pairs = zip(self.documents, self.results, strict=True)
        return [document for document, result in pairs if result.created]

    def change(self, client: Client, document: Document) -> Change:
        """How the settings and times of a changed or returning job would differ."""
        fires = self.outlooks.fires(document.name)
        return change_of(client, document.job, self.answers[document.name], fires=fires)


def document_errors(documents: Sequence[Document], results: Sequence[JobResult]) -> list[str]:
    """A line for each document that was refused, with its place in the source."""
    return [
        f"{document.where}: {document.explain(result.message)}"
        for document, result in zip(documents, results, strict=True)
        if not result.ok
    ]


# -- the jobs that the source defines


def plan_jobs(
    client: Client,
    source: Source,
    documents: Sequence[Document],
    answers: Iterable[Applied | ApiError],
) -> Plan:
    """Plans to store the documents, which have their full names.

    Args:
        answers: What `batches.validate_all` yields for the documents.
    """
    plan = Plan(source, documents, Rollbacks(client))
    for document, answer in zip(documents, answers, strict=True):
        _add_document(client, plan, document, answer)
    plan.returning = list(_returning(client, source, plan.answers.values()))
    plan.outlooks.resume(plan.returning)

    changed = [plan.answers[document.name].job for document in plan.changed()]
    _announce_rollbacks(plan, (job.name for job in changed))
    plan.warnings += grouped((name, each.job.warnings) for name, each in plan.answers.items())
    plan.warnings += cron_warnings(client, changed)
    plan.warnings += plan.outlooks.warnings()
    plan.notes += plan.outlooks.notes()
    if not source.starts_workers:
        plan.notes += missing_workers(client, changed)
    return plan


def _add_document(
    client: Client, plan: Plan, document: Document, answer: Applied | ApiError
) -> None:
    result = result_of(document, answer)
    if isinstance(answer, ApiError):
        plan.results.append(result)
        plan.warnings += document.mistake_warnings()
        return
    verdict = mistakes.verdict(client, document, answer, plan.rollbacks)
    plan.warnings += verdict.warnings
    if verdict.errors:
        message = "; also, ".join(verdict.errors)
        refused = replace(result, reason="FIELD_INVALID", message=message)
        plan.results.append(replace(refused, created=False, changed=False))
        return
    plan.results.append(result)
    plan.outlooks.add(answer)
    if _says_something(answer):
        plan.answers[document.name] = answer


def _says_something(answer: Applied) -> bool:
    """Most jobs of a large deploy are unchanged, and each answer holds a whole job."""
    job = answer.job
    return answer.created or is_edit(answer) or bool(job.warnings) or is_retired(job, *DEPLOYS)


def _returning(client: Client, source: Source, answers: Collection[Applied]) -> Iterator[str]:
    stored = [each for each in answers if not each.created]
    jobs = [each.job for each in stored if not each.changed]
    # The answer for a changed job has only its new definition, and not its pause.
    changed = {each.job.name for each in stored if each.changed}
    for namespace in sorted(set(map(namespace_of, changed))):
        jobs += (job for job in client.list_jobs(namespace, "paused=true") if job.name in changed)
    # An export still has the application's label. Applying it must not undo a sync's removal.
    of_applications = {each.job.name for each in stored if APP_LABEL in each.job.labels}
    for job in jobs:
        is_export = source.cause is not PauseCause.SYNC and job.name in of_applications
        if is_retired(job, *DEPLOYS) and not (is_export and job.paused_by is PauseCause.SYNC):
            yield job.name


def _announce_rollbacks(plan: Plan, jobs: Iterable[str]) -> None:
    """A namespace may be paused for another reason, so the user must learn what that implies."""
    for warning in plan.rollbacks.warnings(jobs):
        if warning not in plan.warnings:
            plan.warnings.append(warning)


# -- the jobs that it no longer defines


def plan_removals(
    client: Client,
    plan: Plan,
    gone: Collection[Job],
    *,
    allow_empty: bool = False,
    force: bool = False,
    replaced: Collection[str] = (),
) -> None:
    """Adds the removal of the stored jobs that the source no longer defines.

    Args:
        allow_empty: Waive the refusal to remove all of the source's jobs from a namespace.
        force: Waive the refusal of a likely rename.
        replaced: Those of the jobs whose times a new job is known to take over.
    """
    plan.kept = [job for job in gone if is_paused_by_a_person(job)]
    plan.obsolete = [job for job in gone if not is_paused_by_a_person(job)]
    plan.lost = losses.of_jobs(client, gone, keep=True)

    leaving = removals.newly_removed(plan.obsolete)
    _announce_rollbacks(plan, (job.name for job in leaving))
    plan.warnings += map(kept_line, plan.kept)
    plan.warnings += removals.schedule_warnings(job for job in leaving if job.name not in replaced)
    plan.refusals += map(str, displaced(plan.created(), plan.obsolete))
    if not allow_empty:
        _check_emptied(plan)
    _check_followers(client, plan)
    if not force:
        _check_renames(plan)


def emptied_namespaces(plan: Plan) -> dict[str, int]:
    """The number of removed jobs in each namespace in which the source defines none."""
    return removals.emptied(plan.obsolete, (each.name for each in plan.documents))


def _check_emptied(plan: Plan) -> None:
    if plan.source.emptied is None:
        return
    for namespace, count in emptied_namespaces(plan).items():
        plan.refusals.append(plan.source.emptied(namespace, count))


def _check_followers(client: Client, plan: Plan) -> None:
    """Refuses to remove a job that a remaining one runs after.

    A job of another namespace gets only a warning, or another team could block this team's deploys.
    """
    defined = {document.name for document in plan.documents}
    for upstream, follower in _followers(client, plan, defined):
        if follower in defined or namespace_of(follower) == namespace_of(upstream):
            plan.refusals.append(plan.source.needed(upstream, follower))
        else:
            plan.warnings.append(f"this deploy removes {upstream}, but {follower} runs after it")


def _followers(client: Client, plan: Plan, defined: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yields each obsolete job with each job that would still run after it."""
    obsolete = {job.name for job in plan.obsolete}
    for document in plan.documents:
        for upstream in sorted(obsolete.intersection(comes_after(document.job))):
            yield upstream, document.name
    gone = obsolete | {job.name for job in plan.kept}
    for job in removals.newly_removed(plan.obsolete):
        with suppress(NotFound):  # Someone else has deleted it.
            for follower in client.dependants_of(job.name):
                if follower not in defined and follower not in gone:
                    yield job.name, follower


def _check_renames(plan: Plan) -> None:
    if plan.source.renamed is None:
        return
    created = [answer for answer in plan.answers.values() if answer.created]
    for old, new in removals.replaced_with_work(plan.obsolete, created, plan.lost):
        if not plan.rollbacks.includes(old.name):
            lost = plan.lost[old.name]
            sentences = [removals.rename_problem(old, new, lost), plan.source.renamed(old.name)]
            if plan.source.cause is not None:
                sentences.append(removals.forced_effect(old, lost))
            plan.refusals.append(". ".join(sentences))


# -- the jobs that would repeat another's work


def plan_leftovers(plan: Plan, stored: Iterable[Job]) -> None:
    """Refuses a new job that would repeat the work of one that stays.

    A rollback is refused too, because both jobs would run once it is resumed.

    Args:
        stored: The jobs that a new one may have been meant to replace.
    """
    if plan.source.doubled is None:
        return
    accounted_for = {document.name for document in plan.documents}
    accounted_for.update(job.name for job in (*plan.obsolete, *plan.kept))
    staying = (job for job in stored if job.name not in accounted_for and _may_run_again(job))
    created = [answer.job for answer in plan.answers.values() if answer.created]
    if found := list(plan.source.doubles(created, staying)):
        plan.refusals.append(plan.source.doubled(found))


def plan_returns(client: Client, plan: Plan) -> None:
    """Refuses a job that returns with the times of the job that it had replaced.

    A renamed function has another handler, so the definitions do not show that two jobs do the same
    work. The gap does: it names the jobs that were created when its own job was removed.
    """
    names = {*plan.returning, *(name for name, each in plan.answers.items() if each.returned)}
    jobs = (plan.answers[name].job for name in names)
    returning = {job.name: job for job in jobs if starts_by_itself(job)}
    obsolete = {job.name for job in plan.obsolete}
    for name, replaced in sorted(_stand_ins(client, returning)):
        if replaced in obsolete:
            continue
        if (job := _once_deployed(client, plan, replaced)) and has_same_times(returning[name], job):
            plan.refusals.append(return_problem(returning[name], job))


def _stand_ins(client: Client, names: Collection[str]) -> set[tuple[str, str]]:
    """Pairs each of these jobs with every job that has a listed gap which it may have filled."""
    return {
        (name, row.job)
        for namespace in set(map(namespace_of, names))
        for row in client.list_undone(f"{namespace}/")
        for name in row.created_jobs
        if name in names
    }


def _once_deployed(client: Client, plan: Plan, name: str) -> Job | None:
    """The definition that a job will have after the deploy; None if it will not run."""
    if name in plan.answers:
        return plan.answers[name].job
    job = stored_job(client, name)
    return job if job is not None and _may_run_again(job) else None


def _may_run_again(job: Job) -> bool:
    is_over = job.finished and not job.after
    return not (is_over or is_retired(job, *DEPLOYS))
