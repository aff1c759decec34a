"""The oracle of one group, with the differences that operations/shards.md states."""

from collections import Counter
from dataclasses import replace
from unittest import mock

from tests.product_sim import checks, site
from tests.product_sim.checks.check import Check
from tests.product_sim.model import ms
from tocsin.types import OverlapPolicy


def _running_ms(sim, name, since_ms):
    """The time since an instant, without the time for which moves have halted a namespace."""
    now_ms, halts = sim.history.time_ms, sim.replicas.halts[site.team_of(name)]
    halted = (min(end, now_ms) - max(start, since_ms) for start, end in halts)
    return now_ms - since_ms - sum(max(0, each) for each in halted)


class Schedules(checks.Schedules):
    """A move's time does not count towards the misfire grace or `overlap: skip`."""

    def _is_late(self, job, time_ms):
        return _running_ms(self.sim, job.name, time_ms) > ms(job.misfire_grace)

    def covers(self, run, times):
        job = run.life.definition
        halts = self.sim.replicas.halts[site.team_of(job.name)]
        is_delayed = any(start <= times[-1] and times[0] <= 2 * end - start for start, end in halts)
        if is_delayed and job.overlap_policy == "SKIP":
            job = replace(job, overlap_policy=OverlapPolicy.QUEUE_ONE)
        with mock.patch.object(run.life, "definition", job):
            super().covers(run, times)


class Deadlines(Check):
    """Nor does it count towards a start deadline."""

    def ended(self, run):
        if run.lapsed:
            waited_ms = _running_ms(self.sim, run.name, run.shown.due_time_ms)
            assert waited_ms >= ms(run.definition.start_deadline), f"{run} lapsed during a move"


class Refusals(checks.Refusals):
    """A write that would tie two shards fails. A fault can leave a shared change unconfirmed."""

    def answered(self, request):
        reasons = ["SHARDS_TIED"]
        is_shared = "queue" in request.method or request.method == "apply_access"
        if self.sim.has_had_faults and is_shared:
            reasons.append("SHARDS_BEHIND")
        if request.error is None or request.error.reason not in reasons:
            super().answered(request)
        else:
            assert "tocsin shard " in request.error.message, f"no remedy in: {request.error}"


class Sharing(checks.Sharing):
    """The totals under `limits` apply to each shard."""

    def _note_room(self):
        super()._note_room()
        if len(set(self.sim.replicas.owners.values())) > 1:
            self._full_since.clear()


class Tokens(Check):
    """A namespace's own tokens keep rising when it moves."""

    def __init__(self, sim):
        super().__init__(sim)
        self._highest = Counter()  # by team

    def assigned(self, run):
        if not run.is_parent:
            team, token = site.team_of(run.name), run.shown.last_token
            assert token >= self._highest[team], f"the token of {run} fell to {token}"
            self._highest[team] = token


_CHANGED = {check.__base__: check for check in (Schedules, Refusals, Sharing)}
CHECKS = (*(_CHANGED.get(check, check) for check in checks.CHECKS), Deadlines, Tokens)
