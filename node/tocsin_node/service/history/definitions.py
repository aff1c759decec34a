"""The methods of JobService that read past definitions."""

# ruff: noqa: S608 - the SQL text is built from constants
from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from itertools import starmap
from typing import NamedTuple

from tocsin.v1 import job_pb2
from tocsin_node import admission
from tocsin_node.admission import RequestError, Violations
from tocsin_node.archive.records import Damage, decode_job
from tocsin_node.core.model import namespace_of
from tocsin_node.replica import Replica
from tocsin_node.service import _convert
from tocsin_node.service._pages import Page, decode_token, encode_token, not_a_token
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext
from tocsin_node.service.history._selection import END, LATEST
from tocsin_node.service.history.reading import Damaged, Reading, gaps_text, time_text

ROWS_MAX = 100  # in one query for changes


class _Row(NamedTuple):
    job: str
    uid: int
    version: int
    create_ms: int
    time_ms: int
    replaced_ms: int | None
    principal: str
    action: str
    is_deleted: bool
    owner_ms: int
    record: bytes


_SELECT = f"SELECT {', '.join(_Row._fields)} FROM definitions"


class Definitions(ServiceBase):
    def __init__(self, replica: Replica, open_archive: Callable[[CallContext], Reading]) -> None:
        super().__init__(replica)
        self._open_archive = open_archive

    async def ListJobChanges(  # noqa: N802
        self, request: job_pb2.ListJobChangesRequest, context: CallContext
    ) -> job_pb2.ListJobChangesResponse:
        faults = Violations()
        name = admission.job_name(request.name, "name", faults)
        page = Page(admission.page_size(request.page_size, faults))
        faults.refuse_if_any()
        time_ms, version = decode_token(request.page_token, "ListJobChanges", name) or (LATEST, "0")
        if not (version.isdecimal() and max(time_ms, int(version)) <= LATEST):
            raise not_a_token()
        await self._fresh(request.stale_ok, context)
        archive, response = self._open_archive(context), job_pb2.ListJobChangesResponse()
        with archive.required():
            await archive.flush()
            await archive.coverage(namespace_of(name), of_runs=False)
            async with aclosing(_pairs(archive, name, time_ms, int(version))) as pairs:
                async for row, earlier in pairs:
                    if (change := _change(archive, row, earlier)) is None:
                        continue
                    if not page.takes(change.ByteSize()):
                        position = row.time_ms, str(row.version)
                        response.next_page_token = encode_token(position, "ListJobChanges", name)
                        break
                    response.changes.append(change)
        if not (response.changes or request.page_token or archive.state.job(name)):
            raise archive.not_found("JOB_NOT_FOUND", f"no job {name}", job=name)
        response.reach.CopyFrom(archive.reach)
        return response

    async def ListJobsAsOf(  # noqa: N802
        self, request: job_pb2.ListJobsAsOfRequest, context: CallContext
    ) -> job_pb2.ListJobsAsOfResponse:
        faults = Violations()
        parent = admission.parent(request.parent, "parent", faults, job_allowed=True)
        if not request.parent:
            faults.add("parent", "expected a job or a namespace")
        time_ms = admission.time_ms(request.time, "time", faults)
        if not request.HasField("time") or time_ms > self._replica.clock.now_ms():
            faults.add("time", "expected a time in the past")
        size = admission.page_size(request.page_size, faults)
        faults.refuse_if_any()
        parameters = "ListJobsAsOf", request.parent, str(time_ms)
        first, last = (
            parent.job or f"{parent.namespace}/",
            parent.job or f"{parent.namespace}/{END}",
        )
        _, resume = decode_token(request.page_token, *parameters) or (0, "")
        await self._fresh(False, context)
        archive, response = self._open_archive(context), job_pb2.ListJobsAsOfResponse()
        sql = f"""{_SELECT} WHERE job BETWEEN ?1 AND ?2 AND time_ms <= ?3 AND NOT is_deleted
            AND (replaced_ms IS NULL OR replaced_ms > ?3) ORDER BY job LIMIT ?4"""
        with archive.required():
            if not await archive.flush():
                raise RequestError("ARCHIVE_UNAVAILABLE", archive.reach.problem)
            await _require_complete(archive, namespace_of(first), time_ms)
            found = await archive.query(sql, [max(first, resume), last, time_ms, size])
            # Again, because rows may have been removed meanwhile.
            await _require_complete(archive, namespace_of(first), time_ms)
            for row in starmap(_Row, found.rows):
                if not _is_visible(archive, row):
                    raise _incomplete("one of them belongs to another owner of the namespace")
                response.jobs.append(_definition(archive, row))
                await archive.pace.pause_if_expired()
        if found.is_cut or len(found.rows) == size:
            # A space sorts before every character of a name.
            response.next_page_token = encode_token((0, f"{response.jobs[-1].name} "), *parameters)
        return response


async def _require_complete(archive: Reading, namespace: str, time_ms: int) -> None:
    coverage = await archive.coverage(namespace, of_runs=False)
    if time_ms < coverage.definitions_since_ms:
        raise _incomplete(f"the archive reaches back to {time_text(coverage.definitions_since_ms)}")
    if time_ms <= (mark_ms := archive.owned_since_ms(namespace)) and mark_ms:
        raise _incomplete(f"the namespace was offboarded at {time_text(mark_ms)}")
    if gaps := [gap for gap in coverage.gaps if gap[0] <= time_ms <= gap[1]]:
        raise _incomplete(gaps_text(gaps))


def _incomplete(why: str) -> RequestError:
    message = f"the definitions of that time are not all known: {why}"
    return RequestError("ARCHIVE_INCOMPLETE", message)


async def _pairs(
    archive: Reading, job: str, time_ms: int, version: int
) -> AsyncGenerator[tuple[_Row, _Row | None], None]:
    """Yields each visible row from a position backwards, with the one before it."""
    sql = f"""{_SELECT} WHERE job = ? AND (time_ms, version) <= (?, ?)
        ORDER BY time_ms DESC, version DESC LIMIT ?"""
    later = None
    while rows := (await archive.query(sql, [job, time_ms, version, ROWS_MAX])).rows:
        for row in starmap(_Row, rows):
            time_ms, version = row.time_ms, row.version - 1
            if _is_visible(archive, row):
                if later is not None:
                    yield later, row
                later = row
            await archive.pace.pause_if_expired()
    if later is not None:
        yield later, None


def _is_visible(archive: Reading, row: _Row) -> bool:
    since_ms, job = archive.owned_since_ms(row.job), archive.state.job(row.job)
    is_own = archive.is_owner(row.job, row.owner_ms)
    if job is None or job.uid != row.uid:
        return is_own and row.create_ms > since_ms
    if row.time_ms > since_ms:
        return is_own or row.version == job.version
    return row.replaced_ms is None or row.replaced_ms > since_ms  # The owner inherited it.


def _change(archive: Reading, row: _Row, earlier: _Row | None) -> job_pb2.JobChange | None:
    """Returns None for a version that changed nothing a user sets, as after a tzdata update."""
    job = _definition(archive, row)
    if row.is_deleted:
        change = job_pb2.JobChange(kind="deleted", before=job)
    elif earlier is None or earlier.uid != row.uid:
        change = job_pb2.JobChange(
            kind="created" if row.version == row.uid else "updated", after=job
        )
    else:
        before = _definition(archive, earlier)
        if before == job and not earlier.is_deleted:
            return None
        change = job_pb2.JobChange(kind="updated", before=before, after=job)
        if before.paused != job.paused:
            change.kind = "paused" if job.paused else "resumed"
    if row.action == "restore":
        change.kind = "restored"
    if row.time_ms > archive.owned_since_ms(row.job):
        change.principal = row.principal
    change.before_restore = archive.is_before_restore(row.time_ms)
    _convert.put_time(change.time, row.time_ms)
    return change


def _definition(archive: Reading, row: _Row) -> job_pb2.Job:
    job = archive.decode(decode_job, row.record, Damage("definitions", row.job, row.time_ms))
    if job is None:
        raise Damaged
    proto = _convert.definition(job.name, job.spec)
    proto.uid, proto.paused = job.uid, job.paused
    return proto
