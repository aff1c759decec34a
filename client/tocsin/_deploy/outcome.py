"""Completes a deploy once its source has stored the jobs, or predicts that for a dry run.

Jobs are removed last, and only if every job was stored, so a deploy that fails deletes nothing.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Literal

from tocsin._deploy import retiring
from tocsin._deploy.owners import outlasts_removal
from tocsin._deploy.plan import Plan
from tocsin._deploy.stranded import stranded_by_edits
from tocsin._deploy.undo import removal_warnings
from tocsin._owner_labels import from_file
from tocsin._specs.job_documents import Document, layers
from tocsin.errors import Conflict, FailedPrecondition, NotAllowed, NotFound
from tocsin.types import Job, JobResult
lazy from tocsin.client import Client

type Verb = Literal["delete", "retire", "resume"]


@dataclass
class Outcome:
    """What a deploy has done, or in a dry run would do.

    Attributes:
        results: One for each document.
        removals: One for each obsolete job. It is empty if a document was refused.
        verbs: By job, what happened to it apart from storing its definition.
        run_counts: The number of unfinished runs of each job that stays although it is undefined.
        warnings: Those that the plan lacks, because they depend on the runs after the deploy.
    """

    results: list[JobResult]
    removals: list[JobResult] = field(default_factory=list)
    verbs: dict[str, Verb] = field(default_factory=dict)
    run_counts: dict[str, int] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def names(self, verb: Verb) -> list[str]:
        return [name for name, each in self.verbs.items() if each == verb]

    def errors(self) -> list[str]:
        """A line for each job that could not be removed."""
        failed = (each for each in self.removals if not each.ok)
        return [f"{each.name} was not removed: {each.message}" for each in failed]


def predict(client: Client, plan: Plan) -> Outcome:
    outcome = Outcome(plan.results, verbs=dict.fromkeys(plan.returning, "resume"))
    outcome.warnings += stranded_by_edits(client, plan.answers.values(), dry_run=True)
    if not all(result.ok for result in plan.results):
        return outcome
    for job in plan.obsolete:
        is_retired = plan.source.cause is not None and outlasts_removal(job, plan.lost[job.name])
        _add_removal(outcome, job.name, remaining=job if is_retired else None)
    return outcome


def finish(
    client: Client,
    plan: Plan,
    results: list[JobResult],
    advance: Callable[[], None] = lambda: None,
) -> Outcome:
    """Resumes the jobs that return, and removes the obsolete ones.

    Args:
        results: What storing each of the plan's documents did.
        advance: Called after each removal.
    """
    outcome = Outcome(results)
    refused = {result.name for result in results if not result.ok}
    returning = set(plan.returning) - refused
    # Followers come first, because a resumed job's waiting runs start at once, and may end at once.
    for layer in reversed(layers([each for each in plan.documents if each.name in returning])):
        for document in layer:
            if _resume(client, document):
                outcome.verbs[document.name] = "resume"
    if not refused:
        _remove_all(client, plan, outcome, advance)
    stored = (answer for name, answer in plan.answers.items() if name not in refused)
    outcome.warnings += stranded_by_edits(client, stored, dry_run=False)
    return outcome


def _resume(client: Client, document: Document) -> bool:
    try:
        return retiring.reinstate(client, document.name)
    except NotFound:  # The cluster has just completed its deletion.
        client.apply_job(from_file(document.job))
        return True


def _remove_all(client: Client, plan: Plan, outcome: Outcome, advance: Callable[[], None]) -> None:
    """Removes each job that has not changed since the plan."""
    staying: list[tuple[Job, Job]] = []
    for job in plan.obsolete:
        try:
            remaining = retiring.remove(client, job, plan.source.cause)
        except (Conflict, FailedPrecondition, NotAllowed) as error:
            outcome.removals.append(_result(job.name, error.reason or "REFUSED", str(error)))
        else:
            _add_removal(outcome, job.name, remaining)
            if remaining is not None:
                staying.append((job, remaining))
        advance()
    outcome.warnings += removal_warnings(client, _to_reconcile(plan, staying))


def _to_reconcile(plan: Plan, staying: Iterable[tuple[Job, Job]]) -> list[str]:
    """The jobs whose waiting runs are not left to finish, from each job before and after."""
    return [
        after.name
        for before, after in staying
        if not before.held and (after.held or plan.rollbacks.includes(after.name))
    ]


def _add_removal(outcome: Outcome, name: str, remaining: Job | None) -> None:
    outcome.removals.append(_result(name))
    if remaining is None:
        outcome.verbs[name] = "delete"
    else:
        outcome.verbs[name] = "retire"
        outcome.run_counts[name] = remaining.active_run_count


def _result(name: str, reason: str = "", message: str = "") -> JobResult:
    return JobResult(name=name, reason=reason, message=message, created=False, changed=not reason)
