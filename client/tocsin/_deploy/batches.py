"""Has the cluster validate and store many jobs, which may depend on each other."""

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

from tocsin._deploy.related import Related
from tocsin._input.tree import Fault
from tocsin._owner_labels import from_file
from tocsin._specs.job_documents import Document, comes_after, full_needs, layers
from tocsin.errors import ApiError, FailedPrecondition, InvalidArgument, NotAllowed, NotFound
from tocsin.types import Applied, Job, JobResult, OverlapPolicy
lazy from tocsin.client import Client

CALLS_MAX = 16  # documents that the cluster validates at a time
CHUNK = 5_000  # jobs in flight, which bounds memory

# Rejections that depend on other jobs, which the files may be about to change.
_OF_OTHERS = frozenset({"DEPENDENCY_CYCLE", "JOB_NOT_FOUND", "UPSTREAM_UNSCHEDULED"})
_INVALID = (FailedPrecondition, InvalidArgument, NotFound)
INVALID_OR_DENIED = (*_INVALID, NotAllowed)

Advance = Callable[[int], None]  # called with the number of jobs just finished


def refusals(documents: Sequence[Document], answers: Iterable[Applied | ApiError]) -> list[Fault]:
    return [
        Fault(document.where, document.explain(str(answer)))
        for document, answer in zip(documents, answers, strict=True)
        if isinstance(answer, ApiError)
    ]


def validate_all(
    client: Client,
    documents: Sequence[Document],
    advance: Advance,
    names: Set[str] = frozenset(),
    *,
    refused: tuple[type[ApiError], ...] = _INVALID,
    refuse_mistakes: bool = True,
) -> Iterator[Applied | ApiError]:
    """Yields what applying each document would do, or the cluster's error. Stores nothing.

    Args:
        names: full names of the other jobs in the files.
        refused: The errors that are returned for their document. Others are raised.
        refuse_mistakes: Whether a mistake that the cluster finds is an error, or only a warning.
    """
    names = names | {document.name for document in documents}
    related = Related(documents)

    def answer(document: Document) -> Applied | ApiError:
        validate = partial(
            client.apply_job,
            validate_only=True,
            related=related.of(document),
            refuse_mistakes=refuse_mistakes,
        )
        try:
            return _validated(validate, document.job, names)
        except refused as error:
            if error.reason == "UNAUTHENTICATED":
                raise
            return error

    with ThreadPoolExecutor(CALLS_MAX) as threads:
        for chunk in _chunks(documents):
            for found in threads.map(answer, chunk):
                advance(1)
                yield found


def _chunks(documents: Sequence[Document]) -> Iterator[Sequence[Document]]:
    return (documents[start : start + CHUNK] for start in range(0, len(documents), CHUNK))


def _validated(validate: Callable[[Job], Applied], job: Job, names: Set[str]) -> Applied:
    """Validates a job as if the other jobs in the files were already stored.

    Args:
        names: full names of all jobs in the files, which have no dependency cycle.
    """
    job = from_file(job)
    try:
        return validate(job)
    except (FailedPrecondition, NotFound) as error:
        named = zip(job.after, comes_after(job), strict=False)
        after = tuple(each for each, name in named if name not in names)
        needs = tuple(each for each in full_needs(job) if each.job not in names)
        if error.reason not in _OF_OTHERS or len(after + needs) == len(comes_after(job)):
            raise
    # The documents' own jobs may not be stored yet; dependencies among them are checked already.
    timeout = job.needs_timeout if needs else None
    rest = replace(job, after=after, needs=needs, needs_timeout=timeout)
    if job.needs and job.overlap_policy is OverlapPolicy.DEFAULT:
        rest = replace(rest, overlap_policy=OverlapPolicy.QUEUE_ALL)
    applied = validate(rest)
    stored = replace(
        applied.job, after=job.after, needs=full_needs(job), needs_timeout=job.needs_timeout
    )
    return replace(applied, job=stored, changed=True)


def store_all(
    client: Client,
    documents: Sequence[Document],
    advance: Advance,
) -> list[JobResult]:
    """Stores the jobs in dependency order, and returns their results in the given order."""
    results: dict[str, JobResult] = {}
    for layer in layers(documents):
        for chunk in _chunks(layer):
            answers = client.apply_jobs(
                (from_file(document.job) for document in chunk),
                check=False,
            )
            for document, result in zip(chunk, answers, strict=True):
                results[document.name] = replace(result, name=document.name)
            advance(len(chunk))
    return [results[document.name] for document in documents]


def result_of(document: Document, answer: Applied | ApiError) -> JobResult:
    """An answer of `validate_all`, in the form that `store_all` returns."""
    if isinstance(answer, ApiError):
        reason, message = answer.reason or "REFUSED", str(answer)
        return JobResult(
            name=document.name, reason=reason, message=message, created=False, changed=False
        )
    return JobResult(
        name=answer.job.name, reason="", message="", created=answer.created, changed=answer.changed
    )
