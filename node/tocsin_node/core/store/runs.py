"""Stores and removes runs, and keeps each job's book (its index of runs) consistent.

A job whose runs all belong to herds has no book. `find_book` builds one on demand, and `close_book`
releases it. Neither changes replicated data.
"""

from __future__ import annotations

from msgspec.structs import replace

from tocsin_node.core.model import Cause, Job, JobSpec, Phase, Run, RunState, Scope, namespace_of
from tocsin_node.core.store.book import Book, without
from tocsin_node.core.store.herd import Herd, Trail, runs_of
from tocsin_node.core.store.history import leave_version
from tocsin_node.core.store.keys import index_stray, unindex_stray
from tocsin_node.core.store.state import State

# Looking up a member of an enumeration costs more than what is done with it.
_PENDING, _LEASED, _RETRY_WAIT = RunState.PENDING, RunState.LEASED, RunState.RETRY_WAIT
_FAILED = RunState.FAILED
_BACKFILL = Cause.BACKFILL
_OCCURRENCES = (Cause.SCHEDULE, Cause.MISFIRE)


def put_run(state: State, run: Run) -> None:
    name, book = run.name, state.books.get(run.job) or find_book(state, run.job)
    before = state.runs.get(name)
    if run.herd is not None:  # as it was before it got a book
        state.herds.forget(run)
        run = replace(run, herd=None)
    state.runs[name] = run
    state.changed_runs[name] = run
    if before is None:
        (book or new_book(state, run.job)).enter(name)
        index_run(state, run)
    elif before.state is not run.state or before.lease is not run.lease:
        unindex_run(state, before)
        index_run(state, run)


def retire_run(state: State, name: str) -> None:
    """Drops a finished run for retention, which counts how many it drops in an entry."""
    state.run_drops_left -= 1
    drop_run(state, name)


def retain(state: State, book: Book) -> None:
    """Drops finished runs of a job beyond their number; failed ones go last.

    What the entry may not drop any more goes when the job's next run ends.
    """
    most = state.limits.runs_per_job
    while len(book.done) + len(book.failed) > most and state.run_drops_left > 0:
        state.run_drops_left -= 1
        drop_run(state, next(iter(book.done or book.failed)))


def drop_run(state: State, name: str) -> None:
    run = state.runs[name]
    if run.herd is not None and run.stage.end_time_ms is not None and run.job not in state.books:
        _drop_ended(state, run)
        return
    book_of(state, run)
    run = state.runs.pop(name)
    unindex_run(state, run)
    forget_runs(state, [run])


def _drop_ended(state: State, run: Run) -> None:
    """As `drop_run`, of a job that has no book."""
    if run.stage.last_token == state.index:
        state.left_books[run.job] = Book(run.job, granted_index=state.index)
    del state.runs[run.name]
    state.finished.drop(run)
    state.herds.forget(run)
    state.changed_runs[run.name] = None
    state.feed.dropped_revision = max(state.feed.dropped_revision, run.revision)


def forget_runs(state: State, gone: list[Run]) -> None:
    """What is left to do about runs that are in no index of their state any more."""
    books, jobs = state.books, state.jobs
    for run in gone:
        state.herds.forget(run)
        job, book = jobs[run.job], books[run.job]
        book.runs = without(book.runs, run.name)
        if not book.runs:
            release_terms(state, book)
            state.left_books[run.job] = book
            del books[run.job]
        if run.version != job.version:
            leave_version(state, job, run.version)
    state.changed_runs.update(dict.fromkeys([run.name for run in gone]))
    newest = max(run.revision for run in gone)
    state.feed.dropped_revision = max(state.feed.dropped_revision, newest)


def index_run(state: State, run: Run) -> None:
    name, run_state, book = run.name, run.state, book_of(state, run)
    if run_state is _PENDING:
        scheduled = run.nominal_time_ms is not None and run.cause is not _BACKFILL
        first = scheduled and not run.last_token
        book.enter_pending(name, first=first)
        if first and run.hand_retry_count:
            book.shuffled = True
        state.waiting.books[name] = book
        return
    if run_state is _LEASED or run_state is _RETRY_WAIT:
        book.enter_active(name)
        if run_state is _RETRY_WAIT:
            book.retrying_count += 1
            state.waiting.books[name] = book
        elif run.lease is not None:
            state.leases[name] = run.lease.token
            for cell in book.shared:
                cell.held += 1
            if book.has_key:
                index_stray(state, run)
        return
    state.finished.add((name,), run.end_index)
    state.run_drops_left += 1
    if run_state is not _FAILED:
        book.enter_done(name)
        return
    if not book.failed:
        book.failed = state.failed[run.job] = {}
    book.failed[name] = None
    state.failed_count += 1


def unindex_run(state: State, run: Run) -> None:
    name, run_state, book = run.name, run.state, state.books[run.job]
    if run_state is _PENDING:
        del state.waiting.books[name]
        book.leave_pending(name)
    elif run_state is _LEASED or run_state is _RETRY_WAIT:
        book.leave_active(name)
        if run_state is _RETRY_WAIT:
            book.retrying_count -= 1
            del state.waiting.books[name]
        else:
            del state.leases[name]
            for cell in book_of(state, run).shared:
                cell.held -= 1
            if book.has_key:
                unindex_stray(state, name)
    else:
        state.finished.drop(run)
        if run_state is not _FAILED:
            book.done = without(book.done, name)
            return
        del state.failed[run.job][name]  # the same dict
        state.failed_count -= 1
        if not book.failed:
            del state.failed[run.job]


def find_book(state: State, name: str) -> Book | None:
    """What is known of the runs of a job; None: it has none.

    From then on the job has a book, until it fires again and needs none. What only reads asks
    for less where it can: a book for each job weighs more than the jobs.
    """
    book = state.books.get(name)
    if book is not None:
        return book
    job = state.jobs.get(name)
    runs = () if job is None else runs_of(job, state.runs)
    if job is None or not runs:
        return None
    book = open_book(state, job)
    for run in runs:
        book.enter(run.name)
        if run.stage.last_token == state.index:
            book.granted_index = state.index
        assert run.herd is not None, f"{run.name} has no herd, and its job no book"
        if run.stage.end_time_ms is not None:
            book.enter_done(run.name)
            continue
        _refer(state, run, None)
        state.herds.let_go(run.herd, run.name)
        if run.lease is None:
            book.enter_pending(run.name, first=True)
            state.waiting.leave_alike(1)
            state.waiting.books[run.name] = book
        else:
            book.enter_active(run.name)
    return book


def book_of(state: State, run: Run) -> Book:
    """The book of a run's job, turned to the version that the run executes."""
    book = state.books.get(run.job) or find_book(state, run.job)
    assert book is not None, f"{run.name} is not a run of its job"
    if book.version != run.version:
        _turn(state, book, run.version)
    return book


def scopes_of(state: State, run: Run) -> tuple[Scope, ...]:
    """What a run is counted in while it is held: the same from its making to its end."""
    return book_of(state, run).scopes


def open_book(state: State, job: Job) -> Book:
    """The book of a job, turned to its present definition; a new one if it has none."""
    book = state.books.get(job.name) or new_book(state, job.name)
    if book.version != job.version:
        _turn(state, book, job.version)
    return book


def new_book(state: State, name: str) -> Book:
    """The book of a job whose first run is made."""
    left = state.left_books.pop(name, None)
    book = state.books[name] = left or Book(name)
    return book


def close_books(state: State) -> None:
    """Lets each job go on without a book that needs none."""
    for name in list(state.books):
        close_book(state, state.jobs[name])


def close_book(state: State, job: Job) -> Job | None:
    """Lets a job go on without the book that it has.

    Returns:
        The job; None: it needs its book, as its runs do not say all there is to say.
    """
    book, needs = state.books[job.name], state.herds.needs_of(job.template)
    if book.pending or book.active or book.failed or book.granted_index == state.index:
        return None
    if needs is None or book.unusual in state.runs:
        return None
    runs = [state.runs[name] for name in book.runs]
    for run in reversed(runs):
        if run.version != job.version or run.cause not in _OCCURRENCES:
            book.unusual = run.name
            return None
    if tuple(book.done) != tuple(book.runs):
        book.unusual = runs[-1].name
        return None
    namespace = namespace_of(job.name)
    past = tuple(state.herds.of(run.origin, needs, namespace) for run in runs)
    for run, herd in zip(runs, past, strict=True):
        state.herds.forget(run)
        _refer(state, run, herd)
    trail = state.herds.trail(past)
    alone = state.jobs[job.name] = replace(job, phase=_along(state, job.phase, trail))
    state.herds.note_kept(len(runs))
    release_terms(state, book)
    del state.books[job.name]
    return alone


def _refer(state: State, run: Run, herd: Herd | None) -> None:
    """Has a run belong to a herd, or to none, which is no change of it."""
    state.runs[run.name] = run = replace(run, herd=herd)
    if run.name in state.changed_runs:
        state.changed_runs[run.name] = run


def _turn(state: State, book: Book, version: int) -> None:
    name, before = book.name, book.terms
    template, payload = state.template_and_payload(name, version)
    terms = state.cells.terms_of(template, name)
    if before is not None:
        state.cells.leave_terms(before, name)
    book.version, book.terms, book.template, book.payload = version, terms, template, payload
    book.shared, book.excludes, book.has_key = terms.shared, terms.excludes, terms.has_key
    job = state.jobs[name]
    book.is_plain = terms.is_plain and _is_plain(job.template) and not job.deleted


def release_terms(state: State, book: Book) -> None:
    """A book goes, or what it says has changed."""
    if book.terms is not None:
        state.cells.leave_terms(book.terms, book.name)
        book.terms, book.version = None, 0


def _along(state: State, before: Phase, trail: Trail) -> Phase:
    """The same phase with another trail; one object for all jobs that shared it."""
    key = id(before), 0, id(trail)
    known = state.moves.get(key)
    if known is None:
        after = replace(before, trail=trail)
        known = state.moves[key] = after, before, None, trail
    return known[0]


def _is_plain(present: JobSpec) -> bool:
    """Whether a job's present definition does not limit its runs, and no alert waits for them."""
    return not (present.max_concurrent_runs or present.must_succeed_within_ms)
