"""Creates the runs of many jobs in one step.

Each function leaves the same replicated state as `store.runs.put_run` called once per run. The
caller, usual.py, checks that the runs are eligible.
"""

from __future__ import annotations

from tocsin_node.core.command import Plan
from tocsin_node.core.model import Job, Origin, Phase, Run, Stage, namespace_of, utc_name
from tocsin_node.core.store.book import Book
from tocsin_node.core.store.herd import Herd, Needs, Trail
from tocsin_node.core.store.history import ledger_with_run
from tocsin_node.core.store.ledger import SHARED
from tocsin_node.core.store.runs import open_book
from tocsin_node.core.store.state import State


def begin_herds(
    state: State, jobs: list[Job], needs: list[Needs], plan: Plan, *, origin: Origin, stage: Stage
) -> None:
    """As `begin_runs`, of jobs that have no book, nor a run that has not ended.

    Args:
        needs: what the runs of each need.
    """
    time_ms = origin.nominal_time_ms
    assert time_ms is not None, "occurrences have a time"
    last_part = f"/{utc_name(time_ms)}"
    made: dict[str, Run] = {}
    moved: dict[str, Job] = {}
    joined: dict[Herd, list[str]] = {}
    herd: Herd | None = None
    names: list[str] = []  # of the runs that have joined that herd
    before: Phase | None = None  # of the job before this one
    after = jobs[0].phase  # and what becomes of it
    wanted, namespace = None, "/"  # no name begins so
    uid = version = 0
    for job, needed in zip(jobs, needs, strict=True):
        job_name = job.name
        if job.phase is not before or needed is not wanted or not job_name.startswith(namespace):
            before, wanted = job.phase, needed
            uid, version = before.uid, before.version
            named = namespace_of(job_name)
            namespace = f"{named}/"
            herd = state.herds.of(origin, needed, named)
            names = joined.setdefault(herd, [])
            after = _moved_on(state, job, plan, time_ms, state.herds.go_on(before.trail, herd))
            if after.ledger is None or after.ledger.epoch != SHARED:
                before = None  # it is this job's own
        name = job_name + last_part
        names.append(name)
        made[name] = Run(name, job_name, uid, version, origin, stage, b"", herd)
        moved[job_name] = Job(job_name, job.template, after, job.payload, job.watch)
    for herd, names in joined.items():
        state.herds.enter(herd, names)
    state.waiting.enter_alike(len(made))
    state.runs.update(made)
    state.changed_runs.update(made)
    state.jobs.update(moved)
    state.changed_jobs.update(moved)
    state.due.add_together(moved)


def begin_runs(
    state: State,
    jobs: list[Job],
    books: list[Book | None],
    plan: Plan,
    *,
    origin: Origin,
    stage: Stage,
) -> None:
    """Gives each job a run of one nominal time, which the ledger notes, and moves it on.

    Args:
        jobs: at least one; all differ.
        books: the book of each; None: it has none, and no run.
        plan: where all go on, which is neither paused nor deleted.
        origin, stage: how all runs begin; they are PENDING.
    """
    time_ms = origin.nominal_time_ms
    assert time_ms is not None, "occurrences have a time"
    last_part = f"/{utc_name(time_ms)}"
    made: dict[str, Run] = {}
    moved: dict[str, Job] = {}
    placed: dict[str, Book] = {}
    for job, known in zip(jobs, books, strict=True):
        # The job's own name rather than an equal one, which would be one more for each run.
        job_name, version = job.name, job.version
        name = job_name + last_part
        made[name] = Run(name, job_name, job.uid, version, origin, stage)
        after = _moved_on(state, job, plan, time_ms, job.trail)
        moved[job_name] = Job(job_name, job.template, after, job.payload, job.watch)
        book = known if known is not None and known.version == version else open_book(state, job)
        placed[name] = book
        if isinstance(book.runs, dict):
            book.runs[name] = None
        else:
            book.enter(name)
        if book.pending:
            book.enter_pending(name, first=True)
        else:
            book.pending = (name,)
    state.runs.update(made)
    state.changed_runs.update(made)
    state.waiting.books.update(placed)
    state.jobs.update(moved)
    state.changed_jobs.update(moved)
    state.due.add_together(moved)


def _moved_on(state: State, job: Job, plan: Plan, time_ms: int, trail: Trail | None) -> Phase:
    """The phase of a job that has one more run now and goes on by a plan.

    One object for all jobs that shared one, unless the ledger is this job's own.
    """
    before = job.phase
    key = id(before), id(plan), id(trail)  # each group has a plan, and one time for all
    known = state.moves.get(key)
    if known is not None:
        return known[0]
    ledger = ledger_with_run(state, job, time_ms)
    after = Phase(
        before.uid,
        before.version,
        before.create_time_ms,
        before.update_time_ms,
        before.anchor_time_ms,
        before.version_mark_time_ms,
        plan.mark_time_ms,
        plan.next_time_ms,
        plan.due_time_ms,
        run_count=before.run_count + 1,
        ledger=ledger,
        trail=trail,
    )
    if ledger.epoch == SHARED:
        state.moves[key] = after, before, plan, trail
    return after
