"""Converts stalls, the causes that block jobs, to their API messages."""

from __future__ import annotations

from tocsin.v1 import job_pb2
from tocsin_node.core.model import Job
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked.diagnosis import Diagnosis
from tocsin_node.leader.blocked.kinds import Stall
from tocsin_node.service import _convert


def job_with_stalls(state: State, job: Job, diagnosis: Diagnosis) -> job_pb2.Job:
    proto = _convert.job(state, job, diagnosis.now_ms)
    count, next_ms = diagnosis.deferred(job)
    if next_ms is not None:
        proto.deferred_run_count = count
        _convert.put_time(proto.next_deferred_time, next_ms)
    for stall in diagnosis.of(job):
        proto.stalls.append(stall_proto(stall, job.name))
    return proto


def stall_proto(stall: Stall, job: str) -> job_pb2.Stall:
    proto = job_pb2.Stall(
        kind=stall.kind.name,
        subject=stall.subject,
        message=stall.message,
        run_count=stall.run_count,
        runs=stall.runs,
        blocked_by=stall.blocked_by,
    )
    put_fix(proto, stall, job)
    _convert.put_time(proto.since_time, stall.since_ms)
    return proto


def put_fix(proto: job_pb2.Stall, stall: Stall, job: str) -> None:
    proto.fix = str(stall.fix_for(job))
    if stall.repair is not None:
        _convert.put_time(proto.repair_from_time, stall.repair.from_ms)
        _convert.put_time(proto.repair_to_time, stall.repair.to_ms)
        proto.repairs_failure = stall.repair.has_failed
