"""Failed triggered runs never disappear silently."""

from collections import Counter

from tests.product_sim.checks.check import Check


class DroppedRuns(Check):
    """history.md, "Failed triggered runs": each one that is evicted is counted."""

    def __init__(self, sim):
        super().__init__(sim)
        self._counts = Counter()  # by life
        self._changed = []

    def evicted(self, run):
        is_one_shard = hasattr(self.sim.replicas.witness, "dropped_runs")
        is_listed = run.shown.stage.disposal.name == "KEEP"  # also a follower or a cancelled retry
        if is_one_shard and (is_listed or (run.cause, run.state) == ("TRIGGER", "FAILED")):
            self._counts[run.life] += 1
            self._changed.append(run.life)

    def entry_applied(self):
        while self._changed:
            if not (life := self._changed.pop()).deleted:
                shown, count = (
                    self.sim.replicas.witness.dropped_runs.get(life.name),
                    self._counts[life],
                )
                assert (shown and shown.count) == count, f"{life.name} lost {count} runs: {shown}"
