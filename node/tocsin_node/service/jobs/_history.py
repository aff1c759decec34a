"""Builds the responses of AuditJobs and ExplainOccurrence, and splits an audit into pages.

planning/audit.py computes the audits, and planning/explain.py the explanations.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

from tocsin._display import summary
from tocsin.v1 import job_pb2
from tocsin_node.admission import Parent, Violations
from tocsin_node.admission.enums import to_proto
from tocsin_node.core.model import RunState
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.state import State
from tocsin_node.planning import gaps
from tocsin_node.planning.audit import Audit, FaultKind, audit, copy_history
from tocsin_node.planning.cross_check import STEPS_MAX, cross_check, windows_of
from tocsin_node.planning.explain import Story
from tocsin_node.service import _convert
from tocsin_node.service._pages import CHECK_EVERY, Position, Slice

AUDIT_PAGE_OCCURRENCES = 200_000  # most nominal times checked for one page
AUDIT_PAGE_JOBS = 1_000
AUDIT_PAGE_FAULTS = 2_000
_BEGINNING_MS = 0  # before every nominal time

LOCAL_TIME_ALLOWED = "YYYY-MM-DDTHH:MM or YYYY-MM-DDTHH:MM:SS, without an offset"

_FAULT = to_proto(FaultKind, job_pb2.AuditFaultKind)

# Audits compare their times with a second cron implementation on this thread. There is only one, so
# that concurrent audits cannot take most of the CPU from the event loop.
_cross_checker = ThreadPoolExecutor(1, thread_name_prefix="audit")


async def audit_page(
    state: State,
    names: AsyncIterator[str],
    parent: Parent,
    *,
    position: Position | None,
    after_ms: int | None,
    until_ms: int | None,
    pace: Slice,
) -> tuple[list[job_pb2.JobAudit], Position | None]:
    """Audits jobs until a page is full.

    Args:
        names: the jobs in order, starting with the one in `position`.
        position: the time and the job at which the previous page ended.

    Returns:
        The audits, and the position of the next page, or None after the last page.
    """
    found: list[job_pb2.JobAudit] = []
    left, faults_left = AUDIT_PAGE_OCCURRENCES, AUDIT_PAGE_FAULTS
    steps_left = STEPS_MAX
    async for name in names:
        if not parent.holds(name):
            break
        if state.job(name) is None:
            continue
        begin_ms = after_ms
        if position is not None and position[1] == name:
            begin_ms = position[0]
        if found and (min(left, faults_left, steps_left) <= 0 or len(found) >= AUDIT_PAGE_JOBS):
            # The next page starts with this job, at the beginning of the requested range.
            return found, (_BEGINNING_MS if begin_ms is None else begin_ms, name)
        history = copy_history(state, name)
        end_ms = (
            history.job.mark_time_ms
            if until_ms is None
            else min(until_ms, history.job.mark_time_ms)
        )
        result_at = ResultReader(state, history.job).for_ranges()
        steps = audit(
            history, after_ms=begin_ms, until_ms=until_ms, most=max(left, 1), result_at=result_at
        )
        result = await _audited(steps, pace)
        if windows := windows_of(history, result):
            loop = asyncio.get_running_loop()
            steps_left -= await loop.run_in_executor(_cross_checker, cross_check, windows, result)
        left -= result.occurrence_count
        faults_left -= len(result.faults) + len(result.unsuccessful)
        found.append(_audit(name, result))
        # A gap precedes the job's ledger, so only the job's first page has it.
        gap = gaps.report(state, history.job, (begin_ms or 0) + 1, end_ms)
        found[-1].gap_count = gap.time_count
        found[-1].gap_notes.extend(gap.notes)
        if result.through_ms < end_ms:
            return found, (result.through_ms, name)
    return found, None


async def _audited(steps: Iterator[Audit], pace: Slice) -> Audit:
    found = next(steps)  # the audit yields the same object each time, updated in place
    for number, _ in enumerate(steps):
        if number % CHECK_EVERY == 0:
            await pace.pause_if_expired()
    return found


def _audit(name: str, found: Audit) -> job_pb2.JobAudit:
    proto = job_pb2.JobAudit(
        name=name,
        occurrence_count=found.occurrence_count,
        fault_count=found.fault_count,
        not_cross_checked=found.not_cross_checked,
        succeeded_count=found.results[RunState.SUCCEEDED],
        failed_count=found.results[RunState.FAILED],
        cancelled_count=found.results[RunState.CANCELLED],
        unknown_result_count=found.results[None],
    )
    for time_ms, result in found.unsuccessful:
        _convert.put_time(proto.unsuccessful.add(result=_convert.RUN_STATE[result]).time, time_ms)
    _convert.put_time(proto.from_time, found.after_ms)
    _convert.put_time(proto.through_time, found.through_ms)
    for fault in found.faults:
        item = proto.faults.add(kind=_FAULT[fault.kind], count=fault.count, message=fault.message)
        _convert.put_time(item.from_time, fault.from_ms)
        _convert.put_time(item.to_time, fault.to_ms)
    return proto


def local_time(text: str, field: str, faults: Violations) -> datetime | None:
    """Parses a local date and time. Adds a violation and returns None if it is invalid."""
    for form in ("%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S"):
        try:
            return datetime.strptime(text, form)  # noqa: DTZ007 -- the job's zone is not known yet
        except ValueError:
            continue
    faults.expected(field, text, LOCAL_TIME_ALLOWED)
    return None


def explanation(story: Story, *, with_errors: bool) -> job_pb2.Explanation:
    proto = job_pb2.Explanation(
        is_nominal=story.nominal_ms is not None, run=story.run, run_evicted=story.run_evicted
    )
    if story.result is not None:
        proto.result = _convert.RUN_STATE[story.result]
    if story.outcome is not None:
        proto.outcome = _convert.OUTCOME[story.outcome]
    _convert.put_time(proto.time, story.time_ms)
    for step in story.steps:
        error = (step.error_kind, step.error and summary(step.error)) if with_errors else ()
        text = ": ".join([step.text, *filter(None, error)])
        item = proto.steps.add(
            kind=step.kind, text=text, log_index=step.index, fencing_token=step.token
        )
        _convert.put_time(item.time, step.time_ms)
    return proto
