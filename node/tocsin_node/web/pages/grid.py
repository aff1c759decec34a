"""The grid of jobs by day or hour, with the repair of their undone work or of a whole period."""

from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from itertools import groupby
from urllib.parse import urlencode

from starlette.responses import Response

from tocsin._display import covering
from tocsin.errors import InvalidArgument
from tocsin.v1 import overview_pb2
from tocsin_node.web.pages import job_days
from tocsin_node.web.pages.view import View

_UNDONE = ("failed", "upstream_unmet", "cancelled", "missed", "skipped")
TO_REPAIR = (*_UNDONE, "out_of_date")
_WORDS = {"leased": "running", "retry_wait": "retrying", "deleted": "job was deleted"}
_MOMENT = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True)
class Column:
    start: datetime  # in the page's zone
    end: datetime
    title: str


@dataclass(frozen=True, slots=True)
class Cell:
    job: str
    column: Column
    state: str
    text: str
    link: str
    is_notable: bool  # it is also listed below the grid


async def grid(view: View) -> Response:
    name = view.query("job") or (view.query("namespace") and view.query("namespace") + "/")
    if not name:
        summary = await view.scan(overview_pb2.GetOverviewRequest())
        if len(summary.namespace_jobs) != 1:
            return await view.render("grid_choice", summary=summary)
        name = min(summary.namespace_jobs) + "/"
    if not name.endswith("/"):
        await job_days.use_zone_of(view, name)
    try:
        found = await view.scan(_request(view, name))
    except InvalidArgument as error:
        return await view.render("grid", name=name, problem=error, columns=[])
    columns = _columns(view, found.grid)
    rows = [
        (row, [_cell(row, *each) for each in zip(columns, row.cells, strict=True)])
        for row in found.grid.rows
    ]
    cells = [cell for _, row in rows for cell in row if cell]
    operated = [row.job for row, _ in rows if view.offers("operator", row.job)]
    until = min(columns[-1].end - _MOMENT, found.grid.read_time.ToDatetime(UTC))
    own_cells = [cell for cell in cells if cell.job in operated]
    form = "%b %-d" if view.query("by") == "hour" else "%b %Y"
    return await view.render(
        "grid",
        name=name,
        problem="",
        found=found,
        columns=columns,
        headings=[
            (text, len(list(g))) for text, g in groupby(f"{c.start:{form}}" for c in columns)
        ],
        rows=rows,
        states={cell.state for cell in cells},
        notable=[cell for cell in cells if cell.is_notable],
        to_repair=_to_repair(name, own_cells, _UNDONE),
        to_repair_period=_to_repair(name, own_cells, TO_REPAIR),
        period={"fromTime": _text(columns[0].start), "toTime": _text(until)},
        links=_links(view, columns, until),
    )


def _to_repair(name: str, cells: list[Cell], states: tuple[str, ...]) -> list[str]:
    """What each button covers: the namespace, or a job of the pipeline with such a cell."""
    jobs = dict.fromkeys(cell.job for cell in cells if cell.state in states)
    return [name.removesuffix("/")] if jobs and name.endswith("/") else list(jobs)


def _request(view: View, name: str) -> overview_pb2.GetJobGridRequest:
    request = overview_pb2.GetJobGridRequest(
        name=name,
        period=view.query("by"),
        time_zone=str(view.zone),
        page_token=view.query("page"),
        with_archived=True,
    )
    if start := view.instant("from"):
        request.from_time.FromDatetime(start)
    if end := view.instant("to"):
        if len(view.query("to")) <= len("2030-01-31") and 1 < end.year < 9999:  # the whole day
            end = datetime.combine(end.astimezone(view.zone), time.max, view.zone)
        request.to_time.FromDatetime(end)
    return request


def _columns(view: View, found: overview_pb2.JobGrid) -> list[Column]:
    starts = [each.ToDatetime(UTC).astimezone(view.zone) for each in found.column_time]
    ends = [each.ToDatetime(UTC) for each in (*found.column_time[1:], found.end_time)]
    form = "%b %-d, %H:%M" if view.query("by") == "hour" else "%a %b %-d"
    return [Column(start, end, f"{start:{form}}") for start, end in zip(starts, ends, strict=True)]


def _cell(row: overview_pb2.GridRow, column: Column, cell: overview_pb2.GridCell) -> Cell | None:
    if cell.blocked and cell.state != "waiting":  # an `after` job, which has no run to show
        link = f"/runs/{cell.blocked_by}" if cell.blocked_by else f"/jobs/{row.job}"
        return Cell(row.job, column, "blocked", "Blocked", link, is_notable=False)
    if not cell.state:
        return None
    state = "blocked" if cell.blocked else "upstream_unmet" if cell.upstream_unmet else cell.state
    if cell.dismissed:
        state = "dismissed"
    parts = [_WORDS.get(state, state).replace("_", " ").capitalize()]
    if cell.count > 1 or cell.truncated:
        parts.append(f"{cell.succeeded_count:,} of {cell.count:,}{'+' * cell.truncated} done")
    if cell.covering_run_count:
        parts.append(covering(cell.covering_run_count, cell.covered_count))
    is_notable = state in TO_REPAIR or bool(cell.covering_run_count)
    return Cell(row.job, column, state, ", ".join(parts), _link(row, column, cell), is_notable)


def _link(row: overview_pb2.GridRow, column: Column, cell: overview_pb2.GridCell) -> str:
    """The cell's only run, its list of runs, or the timeline if no run explains its state."""
    end = _text(column.end)
    if not cell.run:
        return f"/jobs/{row.job}?{urlencode({'before': end, 'at': cell.time.ToJsonString()})}"
    if cell.count <= 1 or cell.covering_run_count:  # That run may belong to another column.
        return f"/runs/{cell.run}"
    key = "due" if cell.unscheduled else "nominal"
    return "/runs?" + urlencode({"job": row.job, "q": f"{key}>={_text(column.start)} {key}<{end}"})


def _links(view: View, columns: list[Column], until: datetime) -> dict[str, str]:
    def link(first: datetime | None, last: datetime | None) -> str:
        ends = {"from": first and _text(first), "to": last and _text(last)}
        return view.link("", **ends)

    start, end = columns[0].start.astimezone(UTC), columns[-1].end
    unit = timedelta(hours=1 if view.query("by") == "hour" else 24)
    length = unit * len(columns) - unit / 2  # aims at the middle of a column
    links = {"earlier": link(start - length, start - unit / 2)}
    if until == end - _MOMENT:
        links |= {"later": link(end, end + length), "latest": link(None, None)}
    return links


def _text(instant: datetime) -> str:
    return f"{instant.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"
