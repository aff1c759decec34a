"""Creates or updates a batch of jobs under one request id, as `job apply` does."""

import itertools
from collections.abc import Sequence

from tocsin_node.core.command import ApplyJobs, CreateJob, RequestKey, UpdateJob
from tocsin_node.core.model import Job
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.kernel import checks, jobs
from tocsin_node.core.store.state import State

CREATED, CHANGED, UNCHANGED = "+", "~", "="  # what an `ApplyJobs` batch did with a job


def apply_jobs(state: State, command: ApplyJobs) -> Result:
    """Creates or updates each job of a batch independently, and returns a result for each.

    An item that is a string is an outcome that the leader has already decided, and is returned as
    it is. All the outcomes are stored under one request id, as the text that `outcomes` builds. A
    repeated request returns that text.
    """
    if (known := known_batch(state, command.request)) is not None:
        return known
    results = tuple(
        item if isinstance(item, str) else _apply_job(state, item) for item in command.items
    )
    # With shards, a queue can be briefly closed to namespaces that have no job in it (see
    # sharding/anchors.py). If an earlier item moved the namespace's last job out of such a queue, a
    # later item can get the temporary error NAMESPACE_MOVING. Do not store the request id then, or
    # the caller's retry would be ignored as a repeat.
    if not any(getattr(each, "reason", None) is Reason.NAMESPACE_MOVING for each in results):
        checks.remember(state, command.request, outcomes(results))
    return Applied(results)


def _apply_job(state: State, item: CreateJob | UpdateJob) -> Result:
    if isinstance(item, CreateJob):
        return jobs.create_job(state, item)
    return jobs.update_job(state, item)


def known_batch(state: State, key: RequestKey) -> Result | None:
    """Detects a repeated batch request, and returns its stored summary; None if it is new."""
    known = checks.known_request(state, key, {}, "")
    if known is None or isinstance(known, Rejected):
        return known
    return Applied(state.requests[state.requests.id_of(key)].subject, repeated=True)


def outcomes(results: Sequence[Result | str]) -> str:
    """Run-length encodes the outcomes of a batch, as in `3+ 1= 1JOB_EXISTS`.

    `+` is created, `~` changed and `=` unchanged. Anything else is the reason for a rejection.
    """
    marks = [outcome_mark(result) for result in results]
    return " ".join(f"{len(list(same))}{mark}" for mark, same in itertools.groupby(marks))


def outcome_mark(result: Result | str) -> str:
    if isinstance(result, str):
        return result
    if isinstance(result, Rejected):
        return str(result.reason)
    job = result.value
    assert isinstance(job, Job), f"applying a job gave {job!r}"
    return CREATED if job.uid == job.version else CHANGED
