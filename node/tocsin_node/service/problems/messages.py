"""Converts problems to their API messages."""

from tocsin.v1 import job_pb2
from tocsin_node.core.model import Job
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked.kinds import Stall
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service import _convert
from tocsin_node.service._problem import Problem
from tocsin_node.service.problems.scan import ProblemScan


async def job_with_problems(
    state: State, job: Job, scan: ProblemScan, pace: TimeSlice
) -> job_pb2.Job:
    proto = job_pb2.Job()
    await put_job_with_problems(proto, state, job, scan, pace)
    return proto


async def put_job_with_problems(
    proto: job_pb2.Job, state: State, job: Job, scan: ProblemScan, pace: TimeSlice
) -> None:
    _convert.put_job(proto, state, job, scan.diagnosis.now_ms)
    count, next_ms = scan.diagnosis.deferred(job)
    if next_ms is not None:
        proto.deferred_run_count = count
        _convert.put_time(proto.next_deferred_time, next_ms)
    for problem in scan.of(job):
        if problem is None:
            await pace.pause_if_expired()
        else:
            proto.problems.append(problem_proto(problem))


def problem_proto(problem: Problem) -> job_pb2.Problem:
    proto = job_pb2.Problem(
        kind=problem.kind,
        cause=problem.cause,
        subject=problem.subject,
        message=problem.message,
        advice=_convert.advice_proto(problem.advice),
        urgent=problem.is_urgent,
        undone_count=problem.undone_count,
        runs=filter(None, [problem.run]),
    )
    _convert.put_time(proto.since_time, problem.since_ms)
    if (stall := problem.stall) is not None:
        proto.run_count = stall.run_count
        proto.runs.extend(stall.runs)
        proto.blocked_by = stall.blocked_by
        put_fix(proto, stall, problem.job.name)
    return proto


def put_fix(proto: job_pb2.Problem, stall: Stall, job: str) -> None:
    proto.advice.CopyFrom(_convert.advice_proto(stall.fix_for(job)))
    if stall.repair is not None:
        _convert.put_time(proto.repair_from_time, stall.repair.from_ms)
        _convert.put_time(proto.repair_to_time, stall.repair.to_ms)
        proto.repairs_failure = stall.repair.has_failed
