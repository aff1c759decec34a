"""The usual course of a run, for many at a time: fired, granted, succeeded.

A thousand runs that are due at midnight differ in their names. What runs.py asks of each anew is
asked here once for all, or once for those that are alike, and what the store keeps of a run changes
in one step. A group is taken in stretches: of runs that are of herds (herd.py), or whose job has a
book. Owns no rule: a run of which there is more to say (a limit, a deadline, an overlap, a
dependant, a stale report) is handed back to `one`, which is what a single command calls. Random
histories, replayed from groups, hold both to be the same.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from msgspec.structs import replace

from tocsin_node.core.batch import Fires, Grants, Successes
from tocsin_node.core.fastpath.firing import begin_herds, begin_runs
from tocsin_node.core.model import (
    Job,
    Lease,
    Origin,
    Overlap,
    Phase,
    Run,
    RunState,
    Stage,
    utc_name,
)
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules import lease as leases
from tocsin_node.core.rules.occurrences import beginning
from tocsin_node.core.store.book import Book
from tocsin_node.core.store.herd import Herd, Needs
from tocsin_node.core.store.leases import end_runs, hold_runs
from tocsin_node.core.store.runs import close_book, find_book
from tocsin_node.core.store.state import State

STRETCH_MAX = 250  # runs that are taken together

_DONE = Applied()

# What a group makes of each stage, by the object that it is, with the length of leases; and the
# stage, so that no other object comes to be at its place.
_Stages = dict[tuple[int, int], tuple[Stage | None, Stage]]

# Looking up a member of an enumeration costs more than what is done with it.
_ALLOW, _PENDING = Overlap.ALLOW, RunState.PENDING


def fire_all(
    state: State, group: Fires, one: Callable[[State, str, int, int, Fires], Result]
) -> list[Result]:
    names, plan, now_ms = group.names, group.plan, state.time_ms
    decision = group.decisions[0] if len(group.decisions) == 1 else None
    occurrence_ms = None if decision is None else decision.occurrence_ms
    is_usual = (
        decision is not None
        and not (decision.behind_count or decision.stretches or state.wide_active)
        and group.mark_time_ms <= plan.mark_time_ms <= now_ms
        and decision.due_time_ms <= now_ms
        and len(set(names)) == len(names)
    )
    if not is_usual or decision is None or occurrence_ms is None:
        each = zip(names, group.uids, group.versions, strict=True)
        return [one(state, name, uid, version, group) for name, uid, version in each]
    origin, stage = beginning(state, decision, occurrence_ms)
    results: list[Result] = []
    while (at := len(results)) < len(names):
        results += (
            _fire_herds(state, group, at, origin, stage)
            or _fire_others(state, group, at, origin, stage)
            or [one(state, names[at], group.uids[at], group.versions[at], group)]
        )
    return results


def _fire_herds(state: State, group: Fires, at: int, origin: Origin, stage: Stage) -> list[Result]:
    """Fires jobs from a place on, up to one that has a book, or whose run will need one."""
    if (origin.nominal_time_ms or 0) <= group.mark_time_ms:
        return []  # it was decided before, and may have a run
    found: list[Job] = []
    needs: list[Needs] = []
    books, known = state.books, state.herds.known_needs
    # For any job at all.
    has_rules = bool(state.gates or state.dependants or state.failing or state.left_books)
    before: Phase | None = None  # of the job before this one
    all_over = False  # whether all jobs in that phase have no run that has not ended
    uid = version = 0
    end = at + STRETCH_MAX
    jobs = map(state.jobs.get, group.names[at:end])
    for found_job, seen_uid, seen_version in zip(
        jobs, group.uids[at:end], group.versions[at:end], strict=True
    ):
        job = found_job
        if job is not None and books and job.name in books:
            job = close_book(state, job)
        if job is None:
            break
        if job.phase is not before:
            before = job.phase
            if not _is_due(group, before):
                break
            uid, version, all_over = before.uid, before.version, _are_over(state, before)
        if seen_uid != uid or seen_version != version:
            break
        needed = known.get(id(job.template)) or state.herds.needs_of(job.template)
        if needed is None or not (all_over or _is_over(state, job)):
            break
        if has_rules and _has_rules(state, job, needed):
            break
        found.append(job)
        needs.append(needed)
    if found:
        begin_herds(state, found, needs, group.plan, origin=origin, stage=stage)
    return [_DONE] * len(found)


def _has_rules(state: State, job: Job, needs: Needs) -> bool:
    """Whether there would soon be more to say of a job's run, so that it gets a book."""
    return (
        job.name in state.left_books  # it had a grant in this entry
        or state.has_gate(needs.queue, job.name)
        or _follows(state, job.name)
    )


def _is_due(group: Fires, phase: Phase) -> bool:
    """Whether jobs are in the phase in which the leader saw them, and may fire."""
    return phase.mark_time_ms == group.mark_time_ms and not phase.paused and not phase.deleted


def _are_over(state: State, phase: Phase) -> bool:
    """Whether all runs of jobs without a book have ended, and none was granted in this entry."""
    last = None if phase.trail is None else phase.trail.herds[-1]
    return last is None or not (last.under_way or last.granted_index == state.index)


def _is_over(state: State, job: Job) -> bool:
    """The same of a single one, while others in its phase may have runs."""
    assert job.trail is not None, f"{job.name} had no run"
    return job.trail.herds[-1].granted_index != state.index and state.is_idle(job)


def _due_jobs(state: State, group: Fires, at: int) -> Iterator[Job]:
    """The jobs from a place on, up to one that is not as the leader saw it."""
    end = at + STRETCH_MAX
    found = map(state.jobs.get, group.names[at:end])
    for job, uid, version in zip(found, group.uids[at:end], group.versions[at:end], strict=True):
        if job is None or not _is_due(group, job.phase):
            return
        if job.uid != uid or job.version != version:
            return
        yield job


def _fire_others(state: State, group: Fires, at: int, origin: Origin, stage: Stage) -> list[Result]:
    """Up to a job that has a limit, or a run that excludes another."""
    found: list[Job] = []
    turned: list[Book | None] = []
    runs, last_part = state.runs, f"/{utc_name(origin.nominal_time_ms or 0)}"
    for job in _due_jobs(state, group, at):
        template, book = job.template, find_book(state, job.name)
        if (
            template.max_runs
            or template.start_deadline_ms is not None
            or (
                book is not None  # else the job has no runs at all
                and (
                    (template.overlap is not _ALLOW and (book.pending or book.active))
                    or job.name + last_part in runs
                )
            )
        ):
            break
        found.append(job)
        turned.append(book)
    if found:
        begin_runs(state, found, turned, group.plan, origin=origin, stage=stage)
    return [_DONE] * len(found)


def grant_all(
    state: State, group: Grants, one: Callable[[State, str, Grants], Result]
) -> list[Result]:
    names, index = group.runs, state.index
    if len(set(names)) < len(names):
        return [one(state, name, group) for name in names]
    results: list[Result] = []
    stages: _Stages = {}
    while (at := len(results)) < len(names):
        if state.alone_index == index:  # some limit of one is used up for this entry
            return results + [one(state, name, group) for name in names[at:]]
        results += _grant_alike(state, group, at, stages) or [one(state, names[at], group)]
    return results


def _grant_alike(state: State, group: Grants, at: int, stages: _Stages) -> list[Result]:
    """Grants runs from a place on, up to one that something may keep back."""
    index, waiting = state.index, state.waiting.books
    granted: dict[str, Run] = {}
    books: dict[str, Book] = {}
    herd: Herd | None = None
    before: Stage | None = None  # of the run before this one, and what becomes of it
    after: Stage | None = None
    duration_ms = 0
    for run in map(state.runs.get, group.runs[at : at + STRETCH_MAX]):
        if run is None:
            break
        if run.herd is None:
            book = waiting.get(run.name)
            if (
                book is None
                or book.version != run.version  # other runs need it so
                or not book.is_plain
                or state.has_gate(book.template.queue, run.job)
                or (book.excludes and (book.active or book.granted_index == index))
                or (book.active and book.excluding_count)
            ):
                break
            wanted_ms = book.template.lease_duration_ms
        else:
            if run.herd is not herd:
                herd = run.herd
                if state.has_gate(herd.key.queue, run.job):
                    break
            wanted_ms, book = herd.lease_duration_ms, None
        if run.stage is not before or wanted_ms != duration_ms:
            before, duration_ms = run.stage, wanted_ms
            after = _granted(state, group, before, duration_ms, stages)
        if after is None:
            break
        if book is not None:
            book.granted_index = index
            books[run.name] = book
        granted[run.name] = replace(run, stage=after)
    if granted:
        hold_runs(state, granted, books)
    return list(map(Applied, granted.values()))


def _granted(
    state: State, group: Grants, before: Stage, duration_ms: int, stages: _Stages
) -> Stage | None:
    """What becomes of runs at a stage with a lease; None: there they cannot be granted."""
    key = id(before), duration_ms
    if key not in stages:
        index, now_ms = state.index, state.time_ms
        after = None
        is_ready = before.state is _PENDING and before.ready_time_ms <= now_ms
        if is_ready and before.last_token != index:
            attempt, worker_id = before.attempt_count + 1, group.worker_id
            lease = Lease(index, attempt, worker_id, group.instance_id, now_ms, duration_ms)
            after = leases.granted(before, lease, index=index)
        stages[key] = after, before
    return stages[key][0]


def succeed_all(
    state: State, group: Successes, one: Callable[[State, str, int, bytes], Result]
) -> list[Result]:
    names, tokens = group.runs, group.tokens
    given = group.results or [b""] * len(names)
    if len(set(names)) < len(names):
        each = zip(names, tokens, given, strict=True)
        return [one(state, name, token, result) for name, token, result in each]
    results: list[Result] = []
    stages: _Stages = {}
    while (at := len(results)) < len(names):
        end = at + STRETCH_MAX
        alike = _succeed_alike(state, names[at:end], tokens[at:end], given[at:end], stages)
        results += alike or [one(state, names[at], tokens[at], given[at])]
    return results


def _succeed_alike(
    state: State, names: list[str], tokens: list[int], given: list[bytes], stages: _Stages
) -> list[Result]:
    """Ends the first runs, up to one of which there is more to say."""
    ended: dict[str, Run] = {}
    books: dict[str, Book] = {}
    before: Stage | None = None  # of the run before this one, and what becomes of it
    after: Stage | None = None
    follows = bool(state.dependants or state.failing)  # for any run at all
    for run, token, result in zip(map(state.runs.get, names), tokens, given, strict=True):
        if run is None or (follows and _follows(state, run.job)):
            break
        if run.stage is not before:
            before, after = run.stage, _succeeded(state, run.stage, stages)
        if after is None or after.last_token != token:
            break
        if run.herd is None:
            book = state.books[run.job]
            if book.version != run.version or not book.is_plain:  # other runs need it so
                break
            books[run.name] = book
        ended[run.name] = replace(run, stage=after, result=result)
    if ended:
        end_runs(state, ended, books)
    return list(map(Applied, ended.values()))


def _follows(state: State, job: str) -> bool:
    """Whether something follows a job's next success: another run, or the word that all is well."""
    return job in state.dependants or job in state.failing


def _succeeded(state: State, before: Stage, stages: _Stages) -> Stage | None:
    """What becomes of runs at a stage that have succeeded; None: nobody holds them."""
    key = id(before), 0
    if key not in stages:
        after = None
        if before.lease is not None:
            after = leases.succeeded(before, now_ms=state.time_ms, index=state.index)
        stages[key] = after, before
    return stages[key][0]
