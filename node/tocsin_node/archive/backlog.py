"""Recognizes a backlog from the runs that end, so that followers see it as the leader does.

A backlog is a fast stream of runs that started late. Runs that wait for a worker or a limit do not
end, so they are no backlog, however many there are.
"""

from tocsin_node.core.model import Run, ScopeKind, namespace_of
from tocsin_node.core.store.state import State

LATE_MS = 100  # from a run's ready time to its grant; an idle cluster takes a few milliseconds
WINDOW_MS = 1_000
LATE_RUNS_MIN = 200  # in one window; writing fewer takes about 1% of a core
CALM_MS = 3_000  # a backlog outlasts a pause of this length, such as an election


class Backlog:
    """Counts the late runs that end.

    Attributes:
        until_ms: the elapsed time at which the backlog is over, unless more late runs end.
    """

    def __init__(self) -> None:
        self.until_ms = 0
        # The window is in cluster time, so that replaying a quiet log quickly is no backlog.
        self._window_end_ms = 0
        self._late_count = 0

    def note(self, state: State, elapsed_ms: int) -> None:
        """Call it after each entry. The entry's last run stands for all that it ended."""
        if not state.ended or not _started_late(state.ended[-1]):
            return
        if _is_limited(state, state.ended[-1]):
            return
        if state.time_ms >= self._window_end_ms:
            self._window_end_ms = state.time_ms + WINDOW_MS
            self._late_count = 0
        self._late_count += len(state.ended)
        if self._late_count >= LATE_RUNS_MIN:
            self.until_ms = elapsed_ms + CALM_MS


def _started_late(run: Run) -> bool:
    stage = run.stage
    if not stage.attempts:
        return False
    return stage.attempts[-1].start_time_ms - stage.ready_time_ms >= LATE_MS


def _is_limited(state: State, run: Run) -> bool:
    """Whether a limit may be why a run that has just ended started late."""
    if run.template.concurrency_key or run.template.rate:
        return True
    own = state.run_indexes.get(run.job)
    if own is not None and run.origin.child is not None:
        own = own.children
    if own is not None and own.pending and _was_full(state, own.leased, own.max_held):
        return True
    for scope in (
        (ScopeKind.QUEUE, run.template.queue),
        (ScopeKind.NAMESPACE, namespace_of(run.job)),
    ):
        gate = state.gates.get(scope)
        if gate is None:
            continue
        if gate.rate_runs or _was_full(state, state.held_in(scope), gate.max_held):
            return True
    return False


def _was_full(state: State, leased: int, limit: int) -> bool:
    """Whether a concurrency limit may have been reached before the entry ended its runs."""
    return 0 < limit <= leased + len(state.ended)
