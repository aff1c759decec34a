"""sharing.md: a team that fills the limit on pending runs does not lock the other one out."""

from collections import Counter

from tests.product_sim import site
from tests.product_sim.checks.check import Check


class Sharing(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._was_full = set()  # teams that could be refused during an open request, with it
        self._full_since = {}  # by team: the entry since which it is large, and the limit reached
        self._quotas = {}  # before this entry, which can refuse a trigger and then lift the quota

    def sent(self, request):
        self._note_room()

    def created(self, run):
        if self.history.requests:
            self._note_room()

    requeued = created

    def entry_applied(self):
        self._note_room()
        self._quotas = {team: self.sim.quota_of(team) for team in site.TEAMS}

    def _note_room(self):
        held = Counter(site.team_of(run.name) for run in self.history.waiting())
        total, limit = self.history.waiting_count(), self.sim.limits["pending_runs"]
        for team in site.TEAMS:
            is_large = total >= limit and held[team] * 10 >= limit
            if is_large and held.total() >= limit:  # Undelivered notifications do not count.
                self._full_since.setdefault(team, self.history.index)
            else:
                self._full_since.pop(team, None)
            quotas = self._quotas.get(team, 0), self.sim.quota_of(team)
            if is_large or total >= limit * 1.125 or any(0 < n <= held[team] for n in quotas):
                self._was_full.update((team, request) for request in self.history.requests)

    def answered(self, request):
        if (
            request.method == "trigger"
            and request.error
            and request.error.reason == "QUOTA_EXCEEDED"
            and not (self.sim.limits_payloads and "payload" in str(request.error))
        ):
            team = site.team_of(request.name)
            assert (team, request) in self._was_full, f"{team} was refused, but there was room"

    def assigned(self, run):
        """A large team stops adding runs at the limit, also through the children of new parents."""
        since = self._full_since.get(site.team_of(run.name), self.history.index)
        if run.is_parent and run.times and since < self.history.index:
            waiting = [
                other
                for other in self.history.waiting()
                if other.life is run.life
                and other.parent
                and not self.sim.is_earlier(other)
                and other.shown.revision < self.history.index  # neither created nor retried now
            ]
            is_stuck = waiting and not any(
                other.is_running for other in run.life.unfinished.values()
            )
            assert not (is_stuck and run.definition.parts), f"{run} adds to {waiting} at the limit"
        if self._full_since:
            self._note_room()  # A later parent of this entry may use the room.
