"""notifications.md: a subscription to all namespaces gets each event of every team once."""

from collections import Counter

from tests.product_sim.checks.check import Check


class AllNamespaces(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._expected = Counter()
        self._failing = set()

    def ended(self, run):
        if run.parent or run.life.deleted:
            return
        if run.state == "FAILED":
            self._failing.add(run.life)
            self._expected["DEAD_LETTER", run.name] += 1
        elif run.state == "SUCCEEDED" and run.life in self._failing and not run.only:
            self._failing.remove(run.life)
            self._expected["RECOVERED", run.name] += 1

    def awaited(self):
        if self.sim.is_subscribed:
            heard = Counter(self.history.events.values())
            assert not heard - self._expected, f"events without a cause: {heard - self._expected}"
            yield from (f"no {kind} event for {run}" for kind, run in self._expected - heard)
