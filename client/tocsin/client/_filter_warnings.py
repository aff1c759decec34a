"""Explains a filter of runs that matched nothing because it names an undeclared parameter."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from tocsin.errors import ApiError
from tocsin.v1 import job_pb2

if TYPE_CHECKING:
    from tocsin._transport.channel import Router

JOBS_MAX = 1_000  # A filter that can match the runs of more jobs gets no warning.
_TERMS = re.compile(r'(?:[^\s"]|"[^"]*")+')
_ABOUT_JOBS = ("job=", "namespace=", "queue=", "handler=", "label.")

log = logging.getLogger("tocsin.client")


async def undeclared(pool: Router, parent: str, text: str, *, within: float) -> tuple[str, ...]:
    """Logs and returns a warning for each `param.` term that none of the jobs declares."""
    terms = _TERMS.findall(text)
    keys = (term.partition("=")[0] for term in terms if term.startswith("param."))
    if not (names := {key.removeprefix("param.") for key in keys}):
        return ()
    try:
        jobs = await _jobs(pool, parent, terms, within)
    except ApiError:  # The caller's own request has succeeded.
        return ()
    if not jobs:
        return ()
    subject = f"{jobs[0].name} declares no" if len(jobs) == 1 else "none of the jobs declares a"
    warnings = tuple(
        f"the filter matches nothing, because {subject} parameter {name!r}; to search by an "
        "argument, add it to the job's params"
        for name in sorted(names - {param.name for job in jobs for param in job.params})
    )
    for warning in warnings:
        log.warning("%s", warning)
    return warnings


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
