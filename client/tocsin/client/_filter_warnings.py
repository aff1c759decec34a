"""Explains a filter that matched nothing because it names something that does not exist."""

import logging
from collections.abc import Sequence

from tocsin._named import names_in, terms_of
from tocsin.errors import ApiError, InvalidArgument, NotAllowed, NotFound
from tocsin.v1 import job_pb2
lazy from tocsin._transport.channel import Router

JOBS_MAX = 1_000  # A filter that can match the runs of more jobs gets no warning.
_ABOUT_JOBS = ("job=", "namespace=", "queue=", "handler=", "label.")

log = logging.getLogger("tocsin.client")


async def why_empty(pool: Router, parent: str, text: str, *, within: float) -> tuple[str, ...]:
    """Logs and returns a warning for each unknown name in a filter."""
    try:
        reasons = await _unknown_names(pool, parent, text, within)
        reasons = reasons or await _undeclared(pool, parent, terms_of(text), within)
    except ApiError:  # The caller's own request has succeeded.
        return ()
    warnings = tuple(f"the filter matches nothing, because {reason}" for reason in reasons)
    for warning in warnings:
        log.warning("%s", warning)
    return warnings


async def warn_of_job_name(pool: Router, name: str, *, within: float) -> None:
    """Logs a warning if a namespace has no jobs, but a job has its name."""
    try:
        job = await _job_named(pool, name, within)
        if job is not None and await _namespace_problem(pool, "", name, within):
            log.warning("%s is read as a namespace; for the job, write %s", name, job.name)
    except ApiError:  # The caller's own request has succeeded.
        return


async def _unknown_names(pool: Router, parent: str, text: str, within: float) -> list[str]:
    reasons = [await _job_problem(pool, parent, name, within) for name in names_in(text, "job")]
    for namespace in names_in(text, "namespace"):
        reasons.append(await _namespace_problem(pool, parent, namespace, within))
    for handler in names_in(text, "handler"):
        reasons.append(await _handler_problem(pool, handler, within))
    return list(filter(None, reasons))


async def _job_named(pool: Router, name: str, within: float) -> job_pb2.Job | None:
    request = job_pb2.GetJobRequest(name=name)
    try:
        return (await pool.call(lambda s: s.jobs.GetJob, request, within=within)).job
    except InvalidArgument, NotAllowed, NotFound:
        return None


async def _handler_problem(pool: Router, handler: str, within: float) -> str:
    """A declared function names its job, but its handler also has the application's name."""
    job = None if handler.endswith("*") else await _job_named(pool, handler, within)
    if job is None or not job.handler.endswith(f".{handler}"):
        return ""
    request = job_pb2.ListJobsRequest(filter=f"handler={handler}", page_size=1)
    page = await pool.call(lambda s: s.jobs.ListJobs, request, within=within)
    if page.jobs or page.next_page_token:
        return ""
    return f"no job has the handler {handler}; the handler of {job.name} is {job.handler}"


async def _job_problem(pool: Router, parent: str, name: str, within: float) -> str:
    request = job_pb2.GetJobRequest(name=name)
    try:
        job = (await pool.call(lambda s: s.jobs.GetJob, request, within=within)).job.name
    except (NotAllowed, NotFound) as error:
        return error.message
    return "" if parent in ("", job, job.partition("/")[0]) else f"{job} is not in {parent}"


async def _namespace_problem(pool: Router, parent: str, namespace: str, within: float) -> str:
    if parent and parent.partition("/")[0] != namespace:
        return f"{parent} is not in the namespace {namespace}"
    request = job_pb2.ListJobsRequest(parent=namespace, page_size=1)
    try:
        page = await pool.call(lambda s: s.jobs.ListJobs, request, within=within)
    except NotAllowed as error:
        return error.message
    return "" if page.jobs or page.next_page_token else f"the namespace {namespace} has no jobs"


async def _undeclared(pool: Router, parent: str, terms: Sequence[str], within: float) -> list[str]:
    keys = (term.partition("=")[0] for term in terms if term.startswith("param."))
    if not (names := {key.removeprefix("param.") for key in keys}):
        return []
    if not (jobs := await _jobs(pool, parent, terms, within)):
        return []
    subject = f"{jobs[0].name} declares no" if len(jobs) == 1 else "none of the jobs declares a"
    return [
        f"{subject} parameter {name!r}; to search by an argument, add it to the job's params"
        for name in sorted(names - {param.name for job in jobs for param in job.params})
    ]


async def _jobs(
    pool: Router, parent: str, terms: Sequence[str], within: float
) -> Sequence[job_pb2.Job]:
    if "/" in parent:
        one = job_pb2.GetJobRequest(name=parent)
        return [(await pool.call(lambda s: s.jobs.GetJob, one, within=within)).job]
    wanted = " ".join(term for term in terms if term.startswith(_ABOUT_JOBS))
    request = job_pb2.ListJobsRequest(parent=parent, filter=wanted, page_size=JOBS_MAX)
    page = await pool.call(lambda s: s.jobs.ListJobs, request, within=within)
    return () if page.next_page_token else page.jobs
