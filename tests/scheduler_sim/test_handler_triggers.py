"""Under faults, handlers trigger with their worker's token: once each, and only under a lease."""

from collections import Counter
from datetime import timedelta

import pytest

from tests.product_sim import site
from tests.scheduler_sim import faults, nodes, simulation, workers
from tests.scheduler_sim.checks import Check, EveryRunEnds
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Loop
from tests.scheduler_sim.test_paces import call
from tocsin import AsyncClient
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.errors import AttemptFailed
from tocsin.types import Job, OverlapPolicy, RetryPolicy

RETRIES = RetryPolicy(
    max_attempts=100, initial_backoff=timedelta(seconds=0.1), max_backoff=timedelta(seconds=1)
)
FAULTS = faults.freeze_worker, faults.kill_worker, faults.hand_over, faults.kill_leader
ORDERS = 12


class Process(workers.WorkerProcess):
    def __init__(self, sim, queues=("pay",)):
        super().__init__(sim, queues, token=sim.token)
        self.client = AsyncClient(Endpoint(sim, self.handler_loop, sim.token).pool())

    def _replace(self):
        self._sim.later(1, Process, self._sim)


class TriggeredUnderLease(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._seen = set()

    def run_changed(self, run):
        if run.job == "pay/receipt" and run.name not in self._seen:
            self._seen.add(run.name)
            state = self.sim.history.state
            (event,) = (each for each in state.access.events() if each.target == run.name)
            assert event.run == run.name.replace("receipt", "charge").removesuffix("r")
            caller = state.runs[event.run]
            assert caller.lease or caller.attempts[-1].end_index == event.index


class Team(simulation.Simulation):
    def start(self):
        self.config = site.config({})
        self.cluster = nodes.SchedulerSimCluster(self)
        self.endpoint = Endpoint(self, Loop(self), site.ROOT_TOKEN)
        self.client = admin = AsyncClient(self.endpoint.pool(), timeout=simulation.RECOVER_WITHIN)
        call(self, admin.apply_access(AccessPolicy(namespaces=[NamespacePolicy("pay", ["pay"])])))
        self.token = call(self, admin.create_token("pay-worker", ["worker:pay"])).secret
        options = {"queue": "pay", "retry_policy": RETRIES, "overlap_policy": OverlapPolicy.ALLOW}
        for name, handler in zip(("pay/charge", "pay/receipt"), workers.HANDLERS, strict=True):
            call(self, admin.create_job(Job(name=name, handler=handler, **options)))
        Process(self)
        Process(self)
        self._tick()

    def behaviour_for(self, context):
        return charge if context.job == "pay/charge" else workers.succeed

    def random_steps(self):
        for order in range(ORDERS):
            call(self, self.client.trigger("pay/charge", request_id=f"order{order}"))
            self.run_for(self.rng.random() * 0.2)
            if self.workers and self.cluster.leader and self.rng.random() < 0.3:
                self.inject(self.rng.choice(FAULTS))
                self.run_for(2)


async def charge(sim, worker, context):
    await workers.take_time(sim, worker, context)
    await worker.client.trigger("receipt", request_id=context.run.partition("manual-")[2] + "r")
    if sim.faulty and sim.rng.random() < 0.5:
        raise AttemptFailed("after the trigger")


@pytest.mark.parametrize("seed", range(20))
def test_each_charge_gets_one_receipt(seed):
    sim = Team(seed, (TriggeredUnderLease, EveryRunEnds), verbose=False).play()
    starts = [each for each in sim.history.starts if each.context.job == "pay/receipt"]
    keys = Counter(run for run, _ in {(each.run, each.context.idempotency_key) for each in starts})
    assert keys == {f"pay/receipt/manual-order{order}r": 1 for order in range(ORDERS)}, seed
