"""schedules.md, "A fixed delay": a job has one such run, due a delay after the previous end."""

from tests.product_sim import site
from tests.product_sim.checks.check import Check
from tests.product_sim.model import ms


def _was_granted(run):
    """An edit or pause leaves an assigned run alone, even if it later counts as unassigned."""
    return run.was_assigned or run.shown.stage.releases or run.releases


class FixedDelays(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._links = {}  # by life: the run whose end starts the next delay
        self._ends = {}  # by life: when the previous one ended
        self._provisional = set()  # the lives whose end moves forward once the time is agreed
        self._removed = {}  # by life: the unstarted run that this entry has removed

    def created(self, run):
        if run.cause != "FIXED_DELAY":
            return
        life, delay = run.life, run.definition.fixed_delay
        old = self._links.get(life)
        assert old is None or self.sim.is_earlier(old), f"{run} begins a second chain beside {old}"
        self._links[life] = run
        due_ms = self._ends[life] + ms(delay) if life in self._ends else 0
        if (old := self._removed.pop(life, None)) and old.definition.fixed_delay == delay:
            due_ms = old.shown.due_time_ms
        elif due_ms and life in self._provisional:
            due_ms = min(max(due_ms, run.shown.due_time_ms), self.history.time_ms + ms(delay))
        expected = max(due_ms, self.history.time_ms)
        assert run.shown.due_time_ms == expected, f"{run} is not due at {expected}"

    def ended(self, run):
        if self._links.get(run.life) is run:
            del self._links[run.life]
            self._ends[run.life] = self.history.time_ms
            self._provisional.discard(run.life)
            if self.sim.replicas.state_of(site.team_of(run.name)).is_time_provisional:
                self._provisional.add(run.life)
            run.life.run_count += bool(run.was_assigned and run.life.definition.fixed_delay)

    def evicted(self, run):
        if self._links.get(run.life) is run:
            self._removed[run.life] = self._links.pop(run.life)

    def defined(self, life):
        if life not in self._links and not life.definitions[-2:][0].fixed_delay:
            self._ends.pop(life, None)
            self._removed.pop(life, None)

    def resumed(self, life):
        self._removed.pop(life, None)

    def entry_applied(self):
        self._removed.clear()
        for life in self.history.jobs.values():
            run = self._links.get(life)
            if life.definition.fixed_delay and not (life.paused or life.is_used_up):
                assert run, f"{life.name} has no next run"
                assert _was_granted(run) or run.definition is life.definition, f"{run} is outdated"
            else:
                assert run is None or _was_granted(run), f"{run} waits, but its job has stopped"
