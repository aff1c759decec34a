"""Lists the jobs that are failing or late, by the same rules as central paging."""

from __future__ import annotations

from bisect import insort

from tocsin import _advice
from tocsin.v1 import job_pb2
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.job_scope import JobScope
from tocsin_node.service.problems.groups import GROUPS_SHOWN, Group, order
from tocsin_node.service.problems.scan import ProblemScan

# By cause, the message and the fix. The other causes are listed as undone work.
_WORDS = {
    "dead_letter": (
        "has failed, and has not succeeded since",
        "see the error with tocsin job get {job}; to accept the failure: tocsin job dismiss {job}",
    ),
    "finish_within": ("has an overdue run", "tocsin run list {job} shows it"),
    "must_succeed_within": ("has not succeeded in time", "see tocsin job get {job}"),
    "planning": ("cannot be planned", "see tocsin job get {job}"),
}


async def scan(
    state: State, problems: ProblemScan, scope: JobScope, pace: TimeSlice
) -> job_pb2.ListStallsResponse:
    groups, jobs = list[Group](), set[str]()
    names = scope.among(state.run_indexes, state.alerts.raised, state.alerts.unplannable)
    visible = (name if name and scope.caller.sees(name) else None for name in names)
    for problem in problems.failing_or_late(visible):
        await pace.pause_if_expired()
        if problem is None or problem.cause not in _WORDS:
            continue
        job = problem.job.name
        message, fix = _WORDS[problem.cause]
        if problem.cause == "dead_letter" and undone.count(state, job):
            fix = _advice.repair(job)
        stall = job_pb2.Stall(
            kind=problem.kind, subject=job, message=f"job {job} {message}", fix=fix.format(job=job)
        )
        jobs.add(job)
        insort(groups, Group(stall=stall, job_count=1, jobs=[job]), key=order)
        del groups[GROUPS_SHOWN:]
    return job_pb2.ListStallsResponse(groups=groups, job_count=len(jobs))
