"""Stores the grant and the success of runs, one or many at a time, for rules/ and fastpath/."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import groupby
from operator import attrgetter

from tocsin_node.core.model import Job, Run
from tocsin_node.core.store.book import Book, without
from tocsin_node.core.store.herd import Herd
from tocsin_node.core.store.keys import index_stray, unindex_stray
from tocsin_node.core.store.runs import forget_runs, retain, retire_run
from tocsin_node.core.store.state import State

_cells_of = attrgetter("shared")  # the same object for the books of most jobs
_herd_of: Callable[[Run], Herd | None] = attrgetter("herd")


def hold_runs(state: State, granted: dict[str, Run], books: dict[str, Book]) -> None:
    """Stores runs that waited and are LEASED since this entry.

    Args:
        granted: by name.
        books: of their jobs, by run as well, and turned to it; a run without is of a herd.
    """
    index = state.index
    state.runs.update(granted)
    state.changed_runs.update(granted)
    state.leases.update(dict.fromkeys(granted, index))
    state.waiting.leave(books)
    for herd, alike in groupby(granted.values(), _herd_of):
        if herd is not None:
            herd.granted_index = index
            count = len(list(alike))
            state.cells.hold(herd.cells, count, index)
            state.waiting.leave_alike(count)
    for cells, turned in groupby(books.values(), _cells_of):
        state.cells.hold(cells, len(list(turned)), index)
    for name, book in books.items():
        pending = book.pending
        if name not in pending:  # it waited for a retry, and is active already
            book.retrying_count -= 1
        elif isinstance(pending, tuple) and not book.active:  # as for most jobs
            book.active, book.pending = pending, ()
            if not book.excludes:
                book.allowing_count = 1
            if book.by_hand_count or book.shuffled:
                book.by_hand_count, book.shuffled = 0, False
        else:
            book.leave_pending(name)
            book.enter_active(name)
        if book.has_key:
            index_stray(state, granted[name])


def end_runs(state: State, ended: dict[str, Run], books: dict[str, Book]) -> None:
    """Stores runs that were LEASED and are SUCCEEDED since this entry, as `hold_runs` does.

    It also drops what a job has too many of then.
    """
    most, is_deep = state.limits.runs_per_job, False
    state.herds.note_kept(most)
    state.runs.update(ended)
    state.changed_runs.update(ended)
    state.finished.add(ended, state.index)
    deque(map(state.leases.pop, ended), maxlen=0)
    for herd, alike in groupby(ended.values(), _herd_of):
        if herd is not None:
            count = len(list(alike))
            state.cells.let_go(herd.cells, count)
            state.herds.end(herd, count)
            is_deep = is_deep or herd.depth > most
    for cells, turned in groupby(books.values(), _cells_of):
        state.cells.let_go(cells, len(list(turned)))
    if not (books or is_deep):
        state.run_drops_left += len(ended)
        return
    too_many: list[str] = []
    for name, run in ended.items():  # in this order, since an entry may drop only so many
        book = books.get(name)
        if book is None:
            _retain_last(state, state.jobs[run.job])
            continue
        if book.has_key:
            unindex_stray(state, name)
        active, done = book.active, book.done
        if len(active) > 1:
            book.leave_active(name)
        else:
            book.active = ()
            if book.allowing_count:
                book.allowing_count = 0
        if isinstance(done, dict):
            done[name] = None
        elif done or not isinstance(active, tuple):
            book.enter_done(name)
            done = book.done
        else:
            done = book.done = active  # of a job whose first run it was
        over = len(done) + len(book.failed) - most
        if over == 1:  # as many go as come
            oldest = next(iter(done))
            book.done = without(done, oldest)
            too_many.append(oldest)
        else:
            state.run_drops_left += 1
            if over > 1:
                retain(state, book)
    if too_many:
        gone = list(map(state.runs.pop, too_many))
        state.finished.drop_all(gone)
        forget_runs(state, gone)


def _retain_last(state: State, job: Job) -> None:
    """As `end_runs` does, of a job that has no book."""
    state.run_drops_left += 1  # as many go as come
    herds = () if job.trail is None else job.trail.herds
    for herd in herds[: max(0, len(herds) - state.limits.runs_per_job)]:
        name = herd.run_of(job.name)
        if name in state.runs and state.run_drops_left > 0:
            retire_run(state, name)
