"""The methods of JobService that read past definitions."""

# ruff: noqa: S608 - the SQL text is built from constants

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
from tocsin_node.service._pages import Page, Position, decode_token, encode_token, not_a_token
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext
from tocsin_node.service.history._selection import END, LATEST
from tocsin_node.service.history.reading import Damaged, Reading, gaps_text, time_text

ROWS_MAX = 100  # in one query for changes
EXAMINED_MAX = 200  # versions for one page of a namespace's changes, of which each needs a query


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


_Pairs = AsyncGenerator[tuple[_Row, _Row | None]]
_SELECT = f"SELECT {', '.join(_Row._fields)} FROM definitions"


class Definitions(ServiceBase):
    def __init__(self, replica: Replica, open_archive: Callable[[CallContext], Reading]) -> None:
        super().__init__(replica)
        self._open_archive = open_archive

    async def ListJobChanges(  # noqa: N802
        self, request: job_pb2.ListJobChangesRequest, context: CallContext
    ) -> job_pb2.ListJobChangesResponse:
        faults = Violations()
        name = request.name
        if is_namespace := len(name) > 1 and name.endswith("/"):
            admission.parent(name[:-1], "name", faults, job_allowed=False)
        else:
            name = admission.job_name(name, "name", faults)
        page = Page(admission.page_size(request.page_size, faults))
        faults.refuse_if_any()
        time_ms, place = decode_token(request.page_token, "ListJobChanges", name) or (LATEST, "0")
        version, _, job = place.partition(" ")
        if not (version.isdecimal() and max(time_ms, int(version)) <= LATEST):
            raise not_a_token()
        await self._fresh(request.stale_ok, context)
        archive, response = self._open_archive(context), job_pb2.ListJobChangesResponse()
        with archive.required():
            await archive.flush()
            await archive.coverage(namespace_of(name), of_runs=False)
            if is_namespace:
                pairs = _pairs_of_namespace(archive, name, (time_ms, int(version), job))
            else:
                pairs = _pairs(archive, name, time_ms, int(version))
            async with aclosing(pairs):
                following = await _fill(response, archive, pairs, page, is_namespace=is_namespace)
        if following is not None:
            response.next_page_token = encode_token(following, "ListJobChanges", name)
        if not (is_namespace or response.changes or request.page_token or archive.state.job(name)):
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


async def _fill(
    response: job_pb2.ListJobChangesResponse,
    archive: Reading,
    pairs: _Pairs,
    page: Page,
    *,
    is_namespace: bool,
) -> Position | None:
    """Adds a page of changes, and returns where the next page starts."""
    examined = 0
    async for row, earlier in pairs:
        position = row.time_ms, f"{row.version} {row.job}" if is_namespace else str(row.version)
        examined += 1
        if is_namespace and examined > EXAMINED_MAX:
            return position
        if (change := _change(archive, row, earlier)) is not None:
            if not page.takes(change.ByteSize()):
                return position
            response.changes.append(change)
    return None


async def _pairs_of_namespace(archive: Reading, prefix: str, start: tuple[int, int, str]) -> _Pairs:
    """Like `_pairs` for all jobs of a namespace. `start` is a time, a version and a job."""
    order, comparison = "ORDER BY time_ms DESC, version DESC, job DESC", "<="
    while True:
        # The inner query reads only the namespace's part of an index.
        sql = f"""{_SELECT} WHERE rowid IN (
            SELECT rowid FROM definitions INDEXED BY definitions_by_job WHERE job BETWEEN ? AND ?
            AND (time_ms, version, job) {comparison} (?, ?, ?) {order} LIMIT ?) {order}"""
        rows = (await archive.query(sql, [prefix, prefix + END, *start, ROWS_MAX])).rows
        if not rows:
            return
        for row in starmap(_Row, rows):
            start, comparison = (row.time_ms, row.version, row.job), "<"
            if _is_visible(archive, row):
                yield row, await _earlier(archive, row)
            await archive.pace.pause_if_expired()


async def _earlier(archive: Reading, row: _Row) -> _Row | None:
    async with aclosing(_pairs(archive, row.job, row.time_ms, row.version, size=2)) as pairs:
        _, earlier = await anext(pairs, (row, None))
    return earlier


async def _pairs(
    archive: Reading, job: str, time_ms: int, version: int, *, size: int = 0
) -> _Pairs:
    """Yields each visible row from a position backwards, with the one before it."""
    sql = f"""{_SELECT} WHERE job = ? AND (time_ms, version) <= (?, ?)
        ORDER BY time_ms DESC, version DESC LIMIT ?"""
    later = None
    while rows := (await archive.query(sql, [job, time_ms, version, size or ROWS_MAX])).rows:
        size = 0  # It applies only to the first query.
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
