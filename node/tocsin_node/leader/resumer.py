"""Makes the other leader loops reload a namespace that was stopped for a move between shards.

While a move stops ("halts") a namespace, the leader loops drop its jobs and runs from their own
indexes. The loops need those jobs and runs again once the namespace may continue.
"""

from collections.abc import Collection, Sequence

from tocsin_node.core.model import ScopeKind
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

SCAN_STEP = 500  # job or run names scanned at a time


class Resumer(LeaderLoop):
    """Passes a namespace's jobs and unfinished runs to `loops` once a move no longer stops it."""

    def __init__(self, replica: Replica, loops: Sequence[LeaderLoop]) -> None:
        super().__init__("resumer")
        self._replica = replica
        self._loops = loops
        self._halted = replica.state.moves.halted
        self._resumed: set[str] = set()
        replica.subscribe(self._on_changes)

    def _on_changes(self, changes: Changes) -> None:
        halted = changes.state.moves.halted
        if halted is not self._halted:
            self._resumed |= self._halted - halted
            self._halted = halted
            self._wake.set()

    async def _pass(self) -> None:
        resumed, self._resumed = sorted(self._resumed), set()
        if not resumed:
            await self._wake.wait(None)
            return
        state, time_slice = self._replica.state, TimeSlice(self._replica.clock)
        gates = tuple((ScopeKind.NAMESPACE, namespace) for namespace in resumed)
        self._show(Changes(state, state.index, (), (), gates, is_resync=True))
        present = {namespace for namespace in resumed if state.jobs_by_namespace[namespace]}
        if not present:
            return
        async for part in time_slice.parts(list(state.jobs), SCAN_STEP):
            if jobs := _within(present, part):
                self._show(Changes(state, state.index, (), jobs, is_resync=True))
        async for part in time_slice.parts([*state.families.started, *state.waiting], SCAN_STEP):
            if runs := _within(present, part):
                self._show(Changes(state, state.index, runs, (), is_resync=True))

    def _show(self, changes: Changes) -> None:
        for loop in self._loops:
            loop.revisit(changes)


def _within(namespaces: Collection[str], names: list[str]) -> list[str]:
    return [name for name in names if name.partition("/")[0] in namespaces]
