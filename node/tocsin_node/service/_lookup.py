"""Finds the job that a request names."""

from tocsin_node.admission import RequestError
from tocsin_node.core.model import Job
from tocsin_node.core.store.state import State


def require_job(state: State, name: str) -> Job:
    """Returns the job, or raises JOB_NOT_FOUND."""
    job = state.job(name)
    if job is None:
        raise job_not_found(name)
    return job


def job_not_found(name: str) -> RequestError:
    return RequestError("JOB_NOT_FOUND", f"no job {name}", detail={"job": name})
