"""Finds the waiting runs that nothing will start after a deploy, for the list of undone work.

Those are the runs of a retired job, and the runs that cannot take their job's definition.
"""

from collections.abc import Iterator

from tocsin_node.core.model import Job, Run, utc_text
from tocsin_node.core.rules.by_request import edits
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Kind
from tocsin_node.leader.dispatch.sessions import Serving
from tocsin_node.planning import advice
from tocsin_node.planning.undone import Row


class RemovedWork:
    def __init__(self, state: State, now_ms: int, serving: Serving) -> None:
        self._state = state
        self._now_ms = now_ms
        self._serving = serving

    def is_abandoned(self, job: Job) -> bool:
        """Whether a job is retired, and is either held or served by no worker."""
        if not holds.is_retired(self._state, job.name):
            return False
        if holds.is_holding(self._state, job.name):
            return True
        sessions = self._serving(job.template.queue, job.template.handler)
        return sessions is not None and not sessions

    def has(self, job: Job, name: str) -> bool:
        """Whether a run has such a row, which replaces any other row of that run."""
        run = self._state.runs.get(name)
        if run is None or run.end_index or run.cancel_requested:
            return False
        if run.stage.misfit:
            return True
        return self.is_abandoned(job) and holds.has_waiting_work(self._state, run)

    def rows(self, job: Job) -> Iterator[Row]:
        """Yields a row for each such run. There can be very many, and the state may change."""
        state = self._state
        if not self.is_abandoned(job):
            yield from self._held_rows(job)
            return
        retired_ms = state.pauses[job.name].retired_ms
        for name in [*state.active.get(job.name, ()), *state.pending.get(job.name, ())]:
            if self.has(job, name):
                yield self._row(state.runs[name], retired_ms)

    def _row(self, run: Run, retired_ms: int) -> Row:
        is_later = run.due_time_ms > self._now_ms
        reason = f"job removed; due at {utc_text(run.due_time_ms)}" if is_later else "job removed"
        parts = tuple(children.unfinished_names(run))
        return Row(
            run.job,
            Kind.REMOVED,
            max(retired_ms, run.create_time_ms),
            reason,
            run.origin.period,
            run.name,
            parts,
            len(parts),
            quiet=is_later,
            fix=advice.for_removed_run(run.job),
        )

    def _held_rows(self, job: Job) -> Iterator[Row]:
        state = self._state
        for name in list(state.misfits.get(job.name, ())):
            run = state.runs.get(name)
            if run is None or not self.has(job, name):
                continue
            yield Row(
                job.name,
                Kind.HELD,
                run.due_time_ms if run.due_time_ms <= self._now_ms else run.create_time_ms,
                edits.MISFITS[run.stage.misfit],
                run.origin.period,
                name,
                quiet=run.due_time_ms > self._now_ms,
                fix=advice.for_held(state, run),
            )
