"""ListUndone: the list of undone work as one caller may see it, with the runs that are stuck."""

import re
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Iterable
from heapq import nsmallest
from itertools import chain, islice

from tocsin.diagnostics import Advice
from tocsin.v1 import job_pb2
from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.core.model import CHILD_MARK, LISTING, Attempt, Condition, Job, Run, namespace_of
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.undone_work import written_off
from tocsin_node.core.rules.undone_work.undone import entry_of_run
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind
from tocsin_node.leader.blocked.stuck import Stuck, StuckRuns, Why
from tocsin_node.leader.dispatch.sessions import Serving
from tocsin_node.planning import advice, undone
from tocsin_node.planning.causes import Causes
from tocsin_node.planning.undone import Row
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service import _run_input
from tocsin_node.service._convert import advice_proto, put_time
from tocsin_node.service._lookup import require_job
from tocsin_node.service._pages import (
    Page,
    Position,
    Slices,
    SortedNames,
    decode_token,
    encode_token,
)
from tocsin_node.service.access import hidden_work
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext
from tocsin_node.service.job_scope import JobScope
from tocsin_node.service.problems import by_cause

PARTS_SHOWN = 100
FOLLOWERS_SHOWN = 20
ERROR_CHARS_MAX = 200
ROWS_PER_JOB_MAX = 1_000
WAITING_ROWS_MAX = 1_000  # of one job's waiting runs that nothing will start

_POSITION = re.compile(r"(?P<job>\S+) (?P<time_ms>[0-9]{20}) (?P<run>\S*) ")
_BEFORE_SUCCESS = Kind.FAILED, Kind.FAILING, Kind.CANCELLED, Kind.STUCK
_REASONS = {
    Why.RUNNING: "it has run for too long",
    Why.RETRYING: "it keeps failing",
    Why.SNOOZING: "it keeps snoozing",
    Why.HANDED_BACK: "workers keep handing it back",
    Why.WAITING: "it has waited for too long",
    Why.BACKOFF: "it waits for its next attempt",
    Why.MOVING: "it is slow, but makes progress",
}


class UndoneList(ServiceBase):
    def __init__(
        self, replica: Replica, slices: Slices, serving: Serving, names: Callable[[], SortedNames]
    ) -> None:
        super().__init__(replica)
        self._slices, self._serving, self._names = slices, serving, names
        self._patterns = by_cause.Patterns()

    async def ListUndone(  # noqa: N802
        self, request: job_pb2.ListUndoneRequest, context: CallContext
    ) -> job_pb2.ListUndoneResponse:
        faults = Violations()
        parent = admission.parent(request.parent, "parent", faults, job_allowed=True)
        size = admission.page_size(request.page_size, faults)
        if not 0 <= request.rows_per_job <= ROWS_PER_JOB_MAX:
            faults.add("rows_per_job", f"expected 0 to {ROWS_PER_JOB_MAX}")
        if not 0 <= request.group_above <= ROWS_PER_JOB_MAX:
            faults.add("group_above", f"expected 0 to {ROWS_PER_JOB_MAX}")
        if request.only_quiet and request.skip_quiet:
            faults.add("only_quiet", "it cannot be combined with skip_quiet")
        faults.refuse_if_any()
        after = (decode_token(request.page_token, *parameters(request)) or (0, ""))[1]
        await self._fresh(request.stale_ok, context)
        state, caller, pace = self._replica.state, context.caller, self._slices.begin()
        now_ms = self._replica.clock.now_ms()
        grouping = by_cause.Grouping(state, caller, pace, self._patterns, above=request.group_above)
        reader = Reader(state, now_ms, self._serving, caller, pace, grouping=grouping)
        if parent.job:
            jobs = _only(require_job(state, parent.job).name)
        else:
            scope = JobScope(state, self._names(), caller, parent.namespace)
            jobs = reader.jobs(scope, after.partition(" ")[0])
        response, page = job_pb2.ListUndoneResponse(), Page(size)
        async for names in jobs:
            async for row, has_more in _selected(reader, names, request, after, most=size + 1):
                work = _message(state, row, caller)
                work.has_more = has_more
                await grouping.put_causes(work, row)
                if row.kind is Kind.STUCK:
                    work.stuck_for.FromMilliseconds(max(0, now_ms - row.time_ms))
                if not page.takes(work.ByteSize()):
                    last = position(response.work[-1])
                    response.next_page_token = encode_token(last, *parameters(request))
                    return response
                response.work.append(work)
        return response


async def _only(job: str) -> AsyncIterator[list[str]]:
    yield [job]


async def _selected(
    reader: Reader, jobs: list[str], request: job_pb2.ListUndoneRequest, after: str, *, most: int
) -> AsyncIterator[tuple[Row, bool]]:
    """Yields the requested rows after a position, each with its `has_more`."""
    if not request.rows_per_job:
        skip_quiet, only_quiet = request.skip_quiet, request.only_quiet
        rows = reader.rows(jobs, after, most=most, skip_quiet=skip_quiet, only_quiet=only_quiet)
        async for row in rows:
            yield row, False
        return
    for name in _jobs_from(jobs, after):
        shown: list[tuple[Row, bool]] = []
        if not request.only_quiet:
            shown += await _oldest(reader, name, request.rows_per_job, is_quiet=False)
        if not request.skip_quiet:
            shown += await _oldest(reader, name, request.rows_per_job, is_quiet=True)
        for row, has_more in sorted(shown, key=lambda each: _key_of(each[0])):
            if _key_of(row) > after:
                yield row, has_more


async def _oldest(
    reader: Reader, job: str, count: int, *, is_quiet: bool
) -> list[tuple[Row, bool]]:
    """A job's first quiet rows, or its first other rows, each with its `has_more`."""
    rows = reader.rows([job], most=count + 1, skip_quiet=not is_quiet, only_quiet=is_quiet)
    found = [row async for row in rows]
    shown = found[:count]
    return [(row, row is shown[-1] and len(found) > count) for row in shown]


def _jobs_from(jobs: list[str], after: str) -> list[str]:
    return jobs[bisect_left(jobs, after.partition(" ")[0]) :]


def parameters(request: job_pb2.ListUndoneRequest) -> tuple[str, ...]:
    selection = request.skip_quiet, request.only_quiet, request.rows_per_job
    grouping = [str(request.group_above)] if request.group_above else []
    return "ListUndone", request.parent, str(selection), *grouping


def position(work: job_pb2.UndoneWork) -> Position:
    time = work.from_time if work.HasField("from_time") else work.since_time
    return 0, _key(work.job, time.ToMilliseconds(), work.run, work.kind)


def _key(job: str, time_ms: int, run: str, kind: str) -> str:
    return f"{job} {time_ms:020} {run} {kind}"


def _start_in(job: str, after: str) -> tuple[int, str]:
    """An end time and a name that precede those of the job's runs after a position."""
    found = _POSITION.match(after)
    if found is None or found["job"] != job:
        return 0, ""
    return int(found["time_ms"]), found["run"][:-1]  # The run may have another kind of row by now.


def _key_of(row: Row) -> str:
    return _key(row.job, row.period.from_ms if row.period else row.time_ms, row.run, row.kind)


def _loud_first(row: Row) -> tuple[bool, int, str]:
    return row.quiet, row.period.from_ms if row.period else row.time_ms, row.run


def _key_of_run(run: Run) -> str:
    return _key(run.job, run.end_time_ms or 0, run.name, undone.kind_of(run))


class Reader:
    """Reads the list at one instant. The state may change whenever it pauses."""

    def __init__(
        self,
        state: State,
        now_ms: int,
        serving: Serving,
        caller: Caller,
        pace: TimeSlice,
        *,
        grouping: by_cause.Grouping,
    ) -> None:
        self._now_ms = now_ms
        self._grouping = grouping
        self._state, self._caller, self._pace = state, caller, pace
        self._stuck = StuckRuns(state, now_ms, serving)

    async def jobs(self, scope: JobScope, first: str) -> AsyncIterator[list[str]]:
        """Yields sorted lists of the jobs that may have a row. It may omit those before `first`.

        Every page would read the whole of the indexes, whereas all pages together walk through the
        scope's jobs once. It takes the way that is shorter for the whole list.
        """
        count = undone.candidate_count(self._state)
        page_count = count // admission.PAGE_SIZE_MAX
        if page_count * count <= scope.job_count:
            found = await candidates(self._state, scope, self._pace)
            stuck = await self._stuck_jobs(scope, scope.batches(), is_narrow=scope.is_narrow)
            async for part in self._pace.parts(stuck):
                found.add_all(part)
            yield list(found)
            return
        for batch in chain([[first]] if first else [], scope.batches(first)):
            owing = undone.candidates_among(self._state, batch)
            owing.update(await self._stuck_jobs(scope, [batch], is_narrow=True))
            yield sorted(filter(scope.covers, owing))

    async def _stuck_jobs(
        self, scope: JobScope, batches: Iterable[list[str]], *, is_narrow: bool
    ) -> list[str]:
        found = []
        for stuck in self._stuck.scan(batches, is_narrow=is_narrow):
            if stuck is not None and scope.covers(stuck[0].name):
                found.append(stuck[0].name)
            await self._pace.pause_if_expired()
        return found

    async def rows(
        self,
        jobs: list[str],
        after: str = "",
        *,
        most: int,
        skip_quiet: bool = False,
        only_quiet: bool = False,
    ) -> AsyncIterator[Row]:
        """Yields the rows after a position in order, with `most` of each job at least."""

        def is_wanted(is_quiet: bool) -> bool:
            return not (skip_quiet if is_quiet else only_quiet)

        for name in _jobs_from(jobs, after):
            await self._pace.pause_if_expired()
            if (job := self._state.job(name)) is None or not self._caller.sees(name):
                continue
            found: dict[str, Row] = {}
            summary = None if only_quiet else await self._grouping.of_job(job)
            if summary is not None and (key := _key_of(summary.row)) > after:
                found[key] = summary.row
            failed = [] if only_quiet else await self._failed_runs(name, after, most, summary)
            stuck = self._stuck_rows(job)
            from_ms, _ = _start_in(name, after)
            entries: Iterable[Entry] = undone.entries_from(self._state, name, from_ms, is_wanted)
            if summary is None:  # Otherwise any of them may be part of the summary.
                entries = await self._first_entries(job, entries, stuck, from_ms, most=most)
            for row in await self._of_job(job, failed, entries, stuck):
                if summary is not None and by_cause.is_grouped(row):
                    await self._pace.pause_if_expired()
                    continue
                for piece in undone.pieces(self._state, job, row) if is_wanted(row.quiet) else ():
                    if piece is not None and (key := _key_of(piece)) > after:
                        found[key] = piece
                    await self._pace.pause_if_expired()
            for row in await self._waiting_rows(job, is_wanted):
                if (key := _key_of(row)) > after:
                    found[key] = row
            for key in sorted(found)[:most]:
                yield found[key]
                await self._pace.pause_if_expired()

    async def _first_entries(
        self, job: Job, entries: Iterable[Entry], stuck: dict[str, Row], from_ms: int, *, most: int
    ) -> list[Entry]:
        """As many of some sorted entries as it takes to fill a page that starts at `from_ms`."""
        first: list[Entry] = []
        times: set[int] = set()  # those that are sure to have a row on the page
        for entry in entries:
            time_ms = entry.bounds_ms[0]
            if len(times) >= most and time_ms not in times:
                break
            first.append(entry)
            is_own_row = entry.run and not entry.settled and entry.run not in stuck
            row = Row(job.name, entry.kind, entry.time_ms, run=entry.run)
            if is_own_row and time_ms > from_ms and self._shows(job, row):
                times.add(time_ms)
            await self._pace.pause_if_expired()
        return first

    async def _of_job(
        self, job: Job, failed: list[str], entries: Iterable[Entry], stuck: dict[str, Row]
    ) -> list[Row]:
        """A job's rows in no order. A stuck run's row replaces that of its entry, unless quiet."""
        state, unlisted, found = self._state, dict(stuck), []
        for row in undone.rows(state, job, failed, entries):
            own = unlisted.pop(row.run, None)
            shown = row if own is None or own.quiet else own._replace(entry=row.entry)
            if self._shows(job, shown):
                found.append(shown)
            await self._pace.pause_if_expired()
        for row in unlisted.values():
            is_replaced = row.quiet and entry_of_run(state, job.name, row.run) is not None
            if self._shows(job, row) and not is_replaced:
                found.append(row)
            await self._pace.pause_if_expired()
        return found + [row for row in undone.failing_rows(state, job) if self._shows(job, row)]

    def _shows(self, job: Job, row: Row) -> bool:
        """The waiting runs of a retired job have rows of their own."""
        is_hidden = hidden_work.is_hidden(self._state, row, self._caller)
        return not (is_hidden or self._stuck.removed.has(job, row.run))

    async def _waiting_rows(self, job: Job, is_wanted: Callable[[bool], bool]) -> list[Row]:
        """The rows of the waiting runs that nothing will start, such as those of a retired job.

        No index sorts them, so every page reads them all. Beyond a bound they are therefore one
        count, which takes the quiet ones first.
        """
        first: list[Row] = []
        count = 0
        for row in self._stuck.removed.rows(job):
            if is_wanted(row.quiet) and not hidden_work.is_hidden(self._state, row, self._caller):
                first.append(row)
                count += 1
            if len(first) > 2 * WAITING_ROWS_MAX:
                first = nsmallest(WAITING_ROWS_MAX + 1, first, key=_loud_first)
            await self._pace.pause_if_expired()
        if count <= WAITING_ROWS_MAX:
            return first
        *shown, next_row = nsmallest(WAITING_ROWS_MAX + 1, first, key=_loud_first)
        rest = Row(
            job.name,
            next_row.kind,
            next_row.time_ms,
            "too many to list",
            count=count - len(shown),
            quiet=next_row.quiet,
            fix=next_row.fix,
        )
        return [*shown, rest]

    async def _failed_runs(
        self, job: str, after: str, most: int, summary: by_cause.Summary | None
    ) -> list[str]:
        """The first failed triggered runs after a position, outside `summary`. None is quiet."""
        state, first = self._state, list[str]()
        if summary is not None and not summary.has_other_triggers:
            return first
        for name in failed_runs.after(state, job, *_start_in(job, after)):
            run = state.runs[name]
            is_own_row = summary is None or not by_cause.is_grouped_trigger(state, run)
            if is_own_row and _key_of_run(run) > after and not self._caller.is_hidden(state, run):
                first.append(name)
                if len(first) == most:
                    break
            await self._pace.pause_if_expired()
        return first

    def _stuck_rows(self, job: Job) -> dict[str, Row]:
        """One row for each stuck run, with its stuck parts. Those that need attention win."""
        by_run: dict[str, list[Stuck]] = {}
        for each in self._stuck.of(job):
            by_run.setdefault(each.whole, []).append(each)
        found = {}
        for name, stuck in by_run.items():
            if written_off.has_run(self._state, self._state.runs.get(name, stuck[0].run)):
                continue  # Its attempt is being stopped.
            shown = [each for each in stuck if not each.is_quiet] or stuck
            first, parts = shown[0], tuple(filter(None, (each.run.part_name for each in shown)))
            found[name] = Row(
                job.name,
                Kind.RETRYING if first.why is Why.BACKOFF else Kind.STUCK,
                first.since_ms,
                _REASONS[first.why],
                self._state.runs.get(name, first.run).origin.period,
                name,
                parts,
                len(parts),
                quiet=first.is_quiet,
                is_running=all(each.run.stage.is_restarting for each in shown),
                fix=_fix_of_stuck(self._state, shown),
            )
        # Of a backlog that nothing starts, the clocks report only the oldest run.
        own = self._state.run_indexes.get(job.name)
        if own is not None and (unstarted := [name for name in found if name in own.pending]):
            count = max(0, own.queued(self._now_ms) - len(unstarted))
            found[unstarted[-1]] = found[unstarted[-1]]._replace(waiting_count=count)
        return found


async def candidates(state: State, scope: JobScope, pace: TimeSlice) -> SortedNames:
    """The jobs that may have a row other than a stuck run. It reads only the scope's namespaces."""
    found = SortedNames()
    for namespace in [""] if scope.namespaces is None else scope.namespaces:
        names = undone.names(state, namespace) + undone.names_with_failures(state, namespace)
        async for part in pace.parts(names):
            for name in filter(scope.covers, part):
                found.add(name)
    return found


def _fix_of_stuck(state: State, stuck: list[Stuck]) -> Advice:
    run = next((each.run for each in stuck if each.can_restart), None)
    return advice.for_waiting(state, stuck[0].run) if run is None else advice.for_stuck(state, run)


def _message(state: State, row: Row, caller: Caller) -> job_pb2.UndoneWork:
    fix = row.fix or Causes(state).for_row(row, caller.sees)
    work = job_pb2.UndoneWork(
        job=row.job,
        kind=row.kind,
        reason=row.reason,
        run=row.run,
        count=row.count,
        parts=row.parts[:PARTS_SHOWN],
        part_count=row.part_count,
        quiet=row.quiet,
        before_upgrade=row.is_earlier,
        running=row.is_running,
        created_jobs=row.entry.created if row.entry else (),
        fix=str(fix),
        advice=advice_proto(fix),
        waiting_count=row.waiting_count,
        followers=_followers(state, row, caller),
    )
    put_time(work.since_time, row.time_ms)
    if row.period is not None:
        put_time(work.nominal_time, row.period.nominal_time_ms)
        put_time(work.from_time, row.period.from_ms)
        put_time(work.to_time, row.period.to_ms)
    run = state.runs.get(row.run)
    if run is not None and run.stage.holds_key:
        work.holds_key, work.waiting_count = True, state.lines.count_behind(run.name)
    if not caller.has(Role.OPERATOR, namespace_of(row.job)):
        return work
    work.key = undone.key_of(state, row)
    if run is not None:
        work.error = _error(state, run, row)[:ERROR_CHARS_MAX].partition("\n")[0]
        work.arguments = _run_input.shown(run)
    return work


def _followers(state: State, row: Row, caller: Caller) -> list[str]:
    """The jobs that only a row's success starts. A partial run starts none."""
    run = state.runs.get(row.run)
    if row.quiet or row.kind not in _BEFORE_SUCCESS or (run is not None and run.origin.only):
        return []

    def follows(name: str) -> bool:
        conditions = [
            each.condition for each in state.jobs[name].template.after if each.job == row.job
        ]
        return conditions == [Condition.SUCCESS] and not holds.is_retired(state, name)

    visible = filter(caller.sees, state.dependants.get(row.job, ()))
    return sorted(islice(filter(follows, visible), FOLLOWERS_SHOWN))


def _failure_before_repair(state: State, parent: Run, row: Row) -> tuple[Run, Attempt] | None:
    """A repair resets the parent's tally, but its parts keep their attempts."""
    for name in row.parts[:PARTS_SHOWN] if row.is_running else ():
        part = state.runs.get(parent.name + CHILD_MARK + name)
        if part is not None and part.attempts and part.attempts[-1].error_message:
            return part, part.attempts[-1]
    return None


def _error(state: State, run: Run, row: Row) -> str:
    """The last error message of a run, or of its first failed part that is still undone."""
    if run.is_parent:
        failure = children.first_failure(state, run) or _failure_before_repair(state, run, row)
        if failure is None or failure[0].part_name not in (row.parts or (LISTING,)):
            return ""
        part, attempt = failure
        # The other parts may have failed for other reasons.
        whose = f"{part.part_name}: " if row.part_count > 1 else ""
        return whose + attempt.error_message
    return run.attempts[-1].error_message if run.attempts else ""
