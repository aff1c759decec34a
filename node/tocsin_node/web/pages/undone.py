"""The list of undone work as the overview and a job's page show it."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from tocsin.errors import ApiError, InvalidArgument, NotAllowed
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.core.undone import Kind
from tocsin_node.web.pages import undone_buttons
from tocsin_node.web.pages.undone_buttons import Buttons
from tocsin_node.web.pages.view import View

PAGE_SIZE = 25
ROWS_PER_JOB = 5  # on the overview, so that one job cannot hide the others
GROUP_ABOVE = 20  # failures, on their job's page

# The query parameters that hold the page tokens.
LOUD_PAGE = "undone_page"
QUIET_PAGE = "quiet_page"

_COUNTING_KINDS = Kind.OLDER, Kind.DROPPED, Kind.RETRIED, Kind.REMOVED, Kind.HELD


@dataclass(frozen=True, slots=True)
class JobWork:
    """The rows of one job on one page."""

    name: str
    rows: list[tuple[job_pb2.UndoneWork, Buttons]]
    has_more: bool
    buttons: Buttons

    @property
    def item_count(self) -> int:
        """How many entries and runs its rows show, one by one or as counts."""
        return sum(_item_count(row) for row, _ in self.rows)

    @property
    def followers(self) -> list[str]:
        return sorted({name for row, _ in self.rows for name in row.followers})


@dataclass(frozen=True, slots=True)
class Section:
    """One page of the rows that need attention, or of the quiet rows."""

    jobs: Sequence[JobWork] = ()
    next_page: str = ""
    is_paged: bool = False  # There may be rows on other pages.

    def __bool__(self) -> bool:
        return bool(self.jobs) or self.is_paged


@dataclass(frozen=True, slots=True)
class Listing:
    """A namespace's or job's undone work.

    Attributes:
        problem: why the list, or some of it, could not be read.
    """

    loud: Section = Section()
    quiet: Section = Section()
    problem: str = ""

    @property
    def has_any(self) -> bool | None:
        """None if that is not known."""
        if self.loud or self.quiet:
            return True
        return None if self.problem else False

    @property
    def is_empty(self) -> bool:
        """Whether it is known that no work is undone."""
        return self.has_any is False


async def read(view: View, parent: str) -> Listing:
    """Reads the pages that the query selects, for all namespaces, one namespace or one job."""
    try:
        loud, quiet = await _pages(view, parent)
    except InvalidArgument, NotAllowed:
        raise
    except ApiError as error:
        return Listing(problem=str(error))
    loud_section = _section(loud, bool(view.query(LOUD_PAGE)), others=Section())
    quiet_section = _section(quiet, bool(view.query(QUIET_PAGE)), others=loud_section)
    return Listing(loud_section, quiet_section, _why_incomplete(view))


async def has_any(view: View, job: str, *, skip_quiet: bool = False) -> bool | None:
    """Whether a job has undone work. None if the list cannot be read."""
    request = job_pb2.ListUndoneRequest(parent=job, page_size=1, skip_quiet=skip_quiet)
    try:
        found = await view.get(request)
    except ApiError:
        return None
    return bool(found.work or found.next_page_token)


async def stuck_row(view: View, run: run_pb2.Run) -> job_pb2.UndoneWork | None:
    """The row that lists a run or part as stuck, if the first page of its job's list has one."""
    if run.HasField("end_time") or run.deferred:
        return None
    try:
        found = await _page(view, run.name.rpartition("/")[0], page_size=2 * PAGE_SIZE)
    except ApiError:
        return None
    for row in found.work:
        is_own = row.run == run.name or (row.run == run.parent and run.part.name in row.parts)
        if row.kind == "stuck" and is_own:
            return row
    return None


async def _pages(view: View, parent: str) -> Sequence[job_pb2.ListUndoneResponse]:
    """The rows that need attention, and the quiet ones. Each call looks for stuck runs again."""
    loud_token, quiet_token = view.query(LOUD_PAGE), view.query(QUIET_PAGE)
    if not (loud_token or quiet_token):
        both = await _page(view, parent, page_size=2 * PAGE_SIZE)
        if not both.next_page_token:
            return (
                job_pb2.ListUndoneResponse(work=[row for row in both.work if not row.quiet]),
                job_pb2.ListUndoneResponse(work=[row for row in both.work if row.quiet]),
            )
    # Each has its own pages, so that many quiet rows cannot hide the others.
    return await asyncio.gather(
        _page(view, parent, page_size=PAGE_SIZE, page_token=loud_token, skip_quiet=True),
        _page(view, parent, page_size=PAGE_SIZE, page_token=quiet_token, only_quiet=True),
    )


async def _page(view: View, parent: str, **fields: Any) -> job_pb2.ListUndoneResponse:
    request = job_pb2.ListUndoneRequest(parent=parent, **fields)
    if "/" not in parent:
        request.rows_per_job = request.group_above = ROWS_PER_JOB
    elif not view.query("each"):
        request.group_above = GROUP_ABOVE
    found: job_pb2.ListUndoneResponse = await view.get(request)
    return found


def _section(found: job_pb2.ListUndoneResponse, is_continued: bool, *, others: Section) -> Section:
    """Groups rows by job. A job's own buttons must not reach its rows in `others`."""
    by_job = [list(rows) for _, rows in groupby(found.work, key=lambda row: row.job)]
    elsewhere = {job.name for job in others.jobs}
    jobs = []
    for rows in by_job:
        name = rows[0].job
        has_more = rows[-1].has_more
        may_begin_earlier = is_continued and rows is by_job[0]
        may_continue = bool(found.next_page_token) and rows is by_job[-1]
        is_whole = not (may_begin_earlier or may_continue or has_more or _is_summary(rows[0]))
        buttons = Buttons()
        if not (others.is_paged or name in elsewhere):
            buttons = undone_buttons.of_job(rows, is_whole=is_whole)
        own = [(row, undone_buttons.of_row(row)) for row in rows]
        jobs.append(JobWork(name, own, has_more, buttons))
    return Section(jobs, found.next_page_token, is_continued or bool(found.next_page_token))


def _is_summary(row: job_pb2.UndoneWork) -> bool:
    """Whether a row replaces its job's failed rows. It is then the job's first."""
    return row.HasField("by_cause") and not row.run


def _item_count(row: job_pb2.UndoneWork) -> int:
    if _is_summary(row) or row.kind in _COUNTING_KINDS:
        return row.count
    return 1 if row.holds_key else 1 + row.waiting_count


def _why_incomplete(view: View) -> str:
    if view.stale:
        return "the cluster has no leader"
    if view.missing_shards:
        return "some shards did not answer"
    return ""
