"""Plays seeds with subscriptions to `blocked` and `unblocked`, which get shorter delays."""

import pytest

from tests.product_sim import simulation, site
from tests.product_sim.checks import CHECKS
from tests.product_sim.checks.check import Check
from tests.product_sim.history import History
from tocsin.types import Job, Notify
from tocsin_node.leader import incidents

SUBSCRIPTIONS = {f"{team}/ops": team for team in site.TEAMS}
LASTS_MS = 1_500


class Incidents(Check):
    """notifications.md, "Blocked jobs"."""

    def __init__(self, sim):
        super().__init__(sim)
        self._open, self._seen = {}, set()

    def notified(self, subscription, event):
        incident, team = event.incident, SUBSCRIPTIONS[subscription]
        self.sim.event_count += 1
        others = [job for job in site.JOBS if site.team_of(job) != team]
        assert not [job for job in others if job in repr(event)], f"{team} is sent {event}"
        assert set(incident.jobs) <= set(site.JOBS), f"{incident} names no watched job"
        if event.kind == "unblocked":
            assert self._open.pop(incident.id, None), f"{incident} ends, but is not open"
            return
        assert incident.id not in self._seen, f"{incident} is repeated"
        assert event.time_ms - incident.since_ms >= LASTS_MS, f"{incident} has not lasted"
        cause = team, incident.kind, incident.message, incident.jobs
        assert cause not in self._open.values(), f"{cause} is already open"
        self._seen.add(incident.id)
        self._open[incident.id] = cause

    def awaited(self):
        """A failed or deleted upstream job, or an automatic pause, can outlast the faults."""
        lasting = "upstream_failed", "upstream_deleted", "needs_unmet", "auto_paused"
        return [f"{cause} is open" for cause in self._open.values() if cause[1] not in lasting]


class WithSubscriptions(History):
    """Keeps subscriptions and their runs from the other checks."""

    def _job_stored(self, job):
        if job.name not in SUBSCRIPTIONS:
            super()._job_stored(job)

    def _run_stored(self, name, shown):
        if name.rpartition("/")[0] not in SUBSCRIPTIONS:
            super()._run_stored(name, shown)
        elif shown is not None and name not in self._sim.deliveries:
            self._sim.deliveries.add(name)
            self._sim.incidents.notified(shown.job, shown.event)


class Simulation(simulation.Simulation):
    history_type = WithSubscriptions

    def __init__(self, seed):
        limits = {"pending_runs": 1_000, "runs_per_job": 100, "finished_runs": 1_000}
        super().__init__(seed, (*CHECKS, Incidents), False, limits)
        self.incidents, self.deliveries, self.event_count = self._checks[-1], set(), 0

    def start(self):
        super().start()
        self.do(_subscribe)


async def _subscribe(sim, _):
    for name, team in SUBSCRIPTIONS.items():
        notify = Notify(["BLOCKED", "UNBLOCKED"])
        await sim.users[team].client.create_job(
            Job(name=name, handler="receive", queue=team, notify=notify)
        )


@pytest.mark.slow
def test_each_incident_begins_and_ends_once_and_stays_within_its_team(monkeypatch):
    for name, value in {"LOOK_MS": 250, "LASTS_MS": LASTS_MS, "GONE_MS": 500}.items():
        monkeypatch.setattr(incidents, name, value)
    assert sum(Simulation(seed).play().event_count for seed in range(12)) >= 2
