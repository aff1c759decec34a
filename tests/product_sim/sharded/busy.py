"""The product simulation, in which an operator changes the shards while the teams work."""

import asyncio

from tests.product_sim import simulation, site
from tests.product_sim.sharded.checks import CHECKS
from tests.product_sim.sharded.cluster import ShardedCluster, stand_ins
from tests.product_sim.sharded.history import History, Replicas
from tests.product_sim.sharded.operators import Operator
from tests.scheduler_sim.simulation import RECOVER_WITHIN


def play(seed, *, checks=CHECKS, script=None, limits=None, verbose=False):
    """As `play` of the product simulation."""
    sim = Simulation(seed, checks, verbose, limits)
    with stand_ins(sim):
        return sim.play(script)


class Simulation(simulation.Simulation):
    package = "tests.product_sim.sharded"
    history_type = History
    cluster_type = ShardedCluster
    replicas_type = Replicas
    has_had_faults = False

    def start(self):
        super().start()
        self.operator = Operator(self, self.users["admin"].client, self.rng, site.TEAMS)

    def random_steps(self):
        if self.rng.random() < 0.5:  # the teams are then placed by their first writes
            self.do(lambda *_: self.operator.add())
            self._disturb()
        self._is_working = True
        operating = self.endpoint.loop.spawn(self._operate())
        super().random_steps()
        self._is_working = False
        # Holds can keep a backfill from ending, and a move waits for that.
        self.faulty = False
        for _ in range(int(RECOVER_WITHIN)):
            if self.run_until(operating.done, 1):
                return
            self._end_holds()
        self.fail("Moves: the operator's command did not end")

    def may_refuse_move(self, reason):
        """A tie can arise after the plan, and the target's limits can be reached."""
        return any(words in reason for words in ("tied", "limit", "room"))

    def inject(self, fault):
        self.has_had_faults = True
        self.cluster.focus = self.rng.choice(self.cluster.live)
        self.note(f"the next fault is in shard {self.cluster.focus.shard}")
        super().inject(fault)
        self.cluster.focus = self.cluster.home

    async def _operate(self):
        while self._is_working:
            await self.operator.do_something()
            await asyncio.sleep(self.rng.choice((0, 1, 4)) * self.rng.random())

    def _disturb(self):
        self._disturbed_time = max(self._disturbed_time, self.world.now)

    def _tick(self):
        now_ms = self.history.now_ms
        is_halted = any(
            halts[-1][1] > now_ms - 500 for halts in self.replicas.halts.values() if halts
        )
        if is_halted or not all(group.leader for group in self.cluster.live):
            self._disturb()
        super()._tick()
