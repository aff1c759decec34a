"""Late, never lost: a run that nothing holds back starts soon, and every run ends."""

from collections import Counter

from tests.product_sim import site
from tests.product_sim.checks import last_attempts
from tests.product_sim.checks.check import Check

TICKS_MAX = 6  # longer than a retry's backoff and than `host_wait`


class Progress(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._ticks = Counter()  # by life

    def assigned(self, run):
        self._ticks[run.life] = 0

    def ended(self, run):
        self._ticks[run.life] = 0

    def tick(self):
        gates = self.sim.replicas.witness.gates.values()
        is_free = self.sim.is_calm and not any(gate.paused for gate in gates)
        for life in self.history.jobs.values():
            runs = life.unfinished.values()
            ready = [run for run in runs if self._is_ready(run)]
            is_idle = is_free and ready and not any(run.is_running for run in runs)
            is_idle = is_idle and not (self._may_wait(life) or self._feeds_backlog(life))
            is_idle = is_idle and not any(map(self._keeps_turn, runs))
            self._ticks[life] = self._ticks[life] + 1 if is_idle else 0
            assert self._ticks[life] <= TICKS_MAX, f"nothing holds back {ready}"

    def _may_wait(self, life):
        """Whether something outside the job holds it back. Only swarm seeds have such things."""
        return False

    def _keeps_turn(self, run):
        """guarantees.md: a retry that waits for a better worker keeps its job's turn.

        At the limit on pending runs, a job's parts take turns under any policy.
        """
        is_full = self.history.waiting_count() >= self.sim.limits["pending_runs"]
        takes_turns = run.life.definition.overlap_policy != "ALLOW" or (run.parent and is_full)
        return takes_turns and not run.is_running and last_attempts.avoids_all(self.sim, run)

    def _feeds_backlog(self, life):
        """sharing.md: near the ceiling, a fixed delay waits for the jobs that run after it."""
        limit = self.sim.limits["pending_runs"]
        has_delay = any(run.cause == "FIXED_DELAY" for run in life.unfinished.values())
        if not has_delay or self.history.waiting_count() < limit * 1.125:
            return False
        held = Counter(site.team_of(run.name) for run in self.history.waiting())
        large = {team for team, count in held.items() if count * 10 >= limit}
        return any(
            site.team_of(life.name) in large
            or (each.unfinished and site.team_of(each.name) in large)
            for each in self._running_after(life)
        )

    def _running_after(self, life):
        for other in self.history.jobs.values():
            if any(each.job == life.name for each in other.definition.after):
                yield other
                yield from self._running_after(other)

    def _is_ready(self, run):
        if last_attempts.avoids_all(self.sim, run):
            return False
        is_due = run.shown.due_time_ms <= self.history.now_ms
        return is_due and not (run.is_held or run.shown.awaits_needs or self._has_misfit(run.life))

    def _has_misfit(self, life):
        """jobs.md: such a run is held and listed, and a started one keeps its job's turn."""
        return any(run.shown.stage.misfit for run in life.unfinished.values())

    def evicted(self, run):
        assert run.name not in run.life.unfinished, f"{run} was removed before it ended"

    def awaited(self):
        runs = (run for life in self.history.lives for run in life.unfinished.values())
        return [f"{run} is {run.state}" for run in runs]
