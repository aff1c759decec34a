"""Job files as the source of a deploy, for `job apply`, `job diff` and `tocsin dev`.

It adds the checks that concern only files to those of `tocsin._deploy.plan`, and prints the plan's
findings. Warnings come before anything is stored, so that a person sees them before confirming.
"""

import functools
from collections.abc import Iterator, Sequence, Set
from datetime import UTC, datetime

from tocsin._deploy import doubles
from tocsin._deploy.batches import INVALID_OR_DENIED, refusals, validate_all
from tocsin._deploy.outcome import Outcome
from tocsin._deploy.plan import Plan, Source, plan_jobs
from tocsin._imports.job_files import instant_text
from tocsin._imports.report import LABEL as IMPORT_LABEL
from tocsin._input.tree import Fault
from tocsin._owner_labels import owner_label
from tocsin._specs.job_documents import BadDocuments, Document, namespace_of
from tocsin._specs.times import shown_instant
from tocsin.cli import _denials, _output, _suggest
from tocsin.cli._files import BadInput, warn
from tocsin.cli._progress import Progress
from tocsin.cli._schedule_notes import note_schedules
from tocsin.cli.job import _conflicts, _outlook
from tocsin.errors import ApiError, NotAllowed
from tocsin.schedule import At
from tocsin.types import Applied, Job, PauseCause
lazy from tocsin.client import Client

PAST_SHOWN = 5  # job names listed in one note
SUGGESTIONS_MAX = 20  # errors that get a suggested name, which is slow among many jobs


def _needed(job: str, follower: str) -> str:
    return (
        f"--prune would delete {job}, but {follower} runs after it; "
        f"define {job} in the files, or remove the dependency"
    )


def _emptied(namespace: str, count: int) -> str:
    return (
        f"the files define no job in namespace {namespace}, so --prune would remove {count:,} of "
        "its jobs; if these are the right files, pass --allow-empty"
    )


def _renamed(old: str) -> str:
    """The file may leave the namespace to a variable or a credential, so this names none."""
    return (
        f"After a rename, change the name in the file back to {old.partition('/')[2]}. Otherwise "
        "pass --force"
    )


def _doubled(found: Sequence[doubles.Double]) -> str:
    _, old = found[0]
    fix = (
        f"After a rename, change the name in the file back to {old.name.partition('/')[2]}, or "
        "remove the old job with --prune"
    )
    if owner_label(old):
        fix = f"To replace that job, first remove it from its source, or delete {old.name}"
    return f"{doubles.problem(found)}. {fix}. If you need both, pass --force"


FILES = Source(
    cause=PauseCause.PRUNE, needed=_needed, emptied=_emptied, renamed=_renamed, doubled=_doubled
)


def plan_files(client: Client, documents: Sequence[Document], source: Source = FILES) -> Plan:
    return plan_jobs(client, source, documents, _validated(client, documents))


def neighbours(client: Client, plan: Plan) -> Iterator[Job]:
    """The stored jobs of each namespace in which the files add a job that starts by itself."""
    new = (each.name for each in plan.created() if doubles.starts_by_itself(each.job))
    for namespace in sorted(set(map(namespace_of, new))):
        yield from client.list_jobs(namespace)


def review(client: Client, plan: Plan) -> None:
    """Completes and prints the warnings. Raises BadInput if the plan is refused."""
    if plan.refusals:
        raise BadInput("\n".join(plan.refusals))
    edits = [answer for answer in plan.answers.values() if not answer.created]
    plan.warnings += _conflicts.replaced_by_imports(client, edits)
    plan.warnings += _conflicts.owned_by_code(client, edits)
    plan.warnings += _conflicts.of_cron_jobs(client, plan.documents, plan.obsolete)
    now = datetime.now(UTC)
    plan.warnings += _late_handovers(starting(plan), now)
    plan.notes += _past_times(starting(plan), now)
    warn(plan.warnings)


def require_valid(plan: Plan) -> None:
    """Raises BadInput with the error of each refused document."""
    pairs = zip(plan.documents, plan.results, strict=True)
    refused = ((document, result) for document, result in pairs if not result.ok)
    if faults := [Fault(each.where, each.explain(result.message)) for each, result in refused]:
        raise BadInput(BadDocuments(faults).format_message())


def starting(plan: Plan) -> list[Document]:
    """The new jobs, without the finished ones that return."""
    return [document for document in plan.created() if plan.outlooks.fires(document.name)]


def note_outcome(client: Client, plan: Plan, outcome: Outcome, *, dry_run: bool) -> None:
    """Prints when the changed jobs will run, and what may keep them from it."""
    pairs = zip(plan.documents, outcome.results, strict=True)
    changed = [document for document, result in pairs if result.changed]
    note_schedules(client, [each.job for each in changed], plan.outlooks.stopped(), warn=False)
    _outlook.note_next_runs(plan.outlooks.next_runs(client, changed, dry_run=dry_run))
    print_notes(plan)
    warn(outcome.warnings)


def print_notes(plan: Plan) -> None:
    for note in plan.notes:
        _output.note(f"note: {note}")


def answers(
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
    for document, answer in zip(documents, answers(client, documents), strict=True):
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


def _past_times(new: Sequence[Document], now: datetime) -> Iterator[str]:
    """Names the new jobs that run at once, as after an export."""
    names = [
        document.name
        for document in new
        if not (document.job.exclusions or document.job.start_paused)
        and any(isinstance(each, At) and each.time <= now for each in document.job.schedules)
    ]
    if names:
        shown = ", ".join(names[:PAST_SHOWN]) + (", ..." if len(names) > PAST_SHOWN else "")
        yield f"new jobs scheduled in the past run immediately: {shown}"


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
