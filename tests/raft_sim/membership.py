"""Random histories in which members are added and removed while faults occur.

`python -m tests.raft_sim.membership [FIRST [COUNT]]` plays seeds, by default 2,000 from 0.
"""

import contextlib
import logging
import random
import sys
from collections import Counter
from dataclasses import replace

from tests.raft_sim.cluster import OPTIONS, Node, RaftSimCluster, simulated
from tests.raft_sim.history import WEATHERS, History
from tocsin_node.raft.engine import Engine
from tocsin_node.raft.errors import RaftError

SPARES = 4
CHANGES_MIN = 3
LENGTH_S = 1.5
LENGTH_S_MAX = 8.0


def play(seed: int) -> tuple[list[str], Counter[str]]:
    """Returns the violations of one history, and counts of what happened in it."""
    chance = random.Random(f"membership {seed}")
    options = replace(
        OPTIONS,
        can_grow=True,
        heartbeat_interval_ms=45,
        election_timeout_ms=(140, chance.choice((200, 300))),
        cut_off_timeout_ms=chance.choice((250, 600)),
        snapshot_every_entries=chance.choice((3, 8, 40)),
    )
    with simulated(
        chance.choice((1, 3, 3, 3, 4, 5)),
        seed,
        spares=SPARES,
        options=options,
        weather=chance.choice(WEATHERS[:5]),
        sync_delay_s=chance.choice((0.0003, 0.001, 0.01)),
        message_bytes=chance.choice((1, 512, 512)),
    ) as cluster:
        history = _Changing(cluster, chance)
        history.run()
        checker = cluster.checker
        changes = len(checker.configurations) - 1
        return checker.violations, Counter(
            changes=changes,
            overwritten_changes=len(checker.proposed) - changes,
            faults=history.faults,
            wipes=history.wipes,
            leaders=len(checker.leaders),
            writes=len(checker.acked),
        )


class _Changing(History):
    def __init__(self, cluster: RaftSimCluster, chance: random.Random) -> None:
        super().__init__(cluster, chance, duel=False)
        # Faults aim at changes instead: without a leader there would be few of them.
        self._struck_commits = self._usurpers = 0.0
        self._struck_changes = chance.choice((0.2, 0.5, 0.8))
        self._kinds += [self._wipe] * (len(self._kinds) // 3)
        self._proposed = 0
        self._removing: list[Engine] = []
        self._wiped: Node | None = None
        self.wipes = 0
        sent = cluster.network.on_send

        def on_send(source, target, message):
            sent(source, target, message)
            if len(self._checker.proposed) > self._proposed:
                self._proposed = len(self._checker.proposed)
                self._strike_change(cluster.nodes[source])

        cluster.network.on_send = on_send

    def _start_clients(self) -> None:
        self._client()
        self._operate()

    def _is_over(self) -> bool:
        enough = self._world.now > LENGTH_S and len(self._checker.proposed) >= CHANGES_MIN
        return enough or self._world.now > LENGTH_S_MAX or bool(self._checker.violations)

    def _later(self, longest, action, *args) -> None:
        super()._later(longest / 2, action, *args)

    def _finish(self) -> None:
        super()._finish()
        last = self._checker.configurations[-1]
        for node in self._cluster.members():
            if not self._checker.violations and node.engine.members.voters != last.voters:
                self._checker.violation(f"{node.id} ends with voters {node.engine.members.voters}")

    def _operate(self) -> None:
        """Sends a request to any node that believes it leads, without waiting for earlier ones."""
        if not self._open:
            return
        self._world.after(self._chance.expovariate(8), self._operate)
        nodes = self._cluster.nodes.values()
        if not (leaders := [node for node in nodes if node.leads]):
            return
        leader = self._chance.choice(leaders)
        known = leader.engine.members.configuration
        unused = [node for node in nodes if node.id not in (*known.addresses, *known.removed)]
        if self._chance.random() < (0.1 if known.learner else 0.15 * len(known.voters)):
            leader.spawn(self._remove(leader.engine, self._chance.choice(list(known.addresses))))
        elif unused and not known.learner:
            if not unused[0].lives:
                self._cluster.join(unused[0].id)
            leader.spawn(self._add(leader.engine, unused[0].id))

    async def _add(self, engine: Engine, node_id: str) -> None:
        with contextlib.suppress(RaftError):
            addresses = {"raft": self._cluster.addresses[node_id]}
            await engine.membership.add(node_id, addresses, timeout=1.0)
            if not any(node_id in each.addresses for each in self._checker.configurations):
                self._checker.violation(f"adding {node_id} is acknowledged, but not committed")

    async def _remove(self, engine: Engine, node_id: str) -> None:
        self._removing.append(engine)
        with contextlib.suppress(RaftError):
            await engine.membership.remove(node_id, timeout=1.0)
            if node_id not in self._checker.configurations[-1].removed:
                self._checker.violation(f"removing {node_id} is acknowledged, but not committed")
        self._removing.remove(engine)

    def _strike_change(self, leader: Node) -> None:
        """Lets a new configuration reach only some nodes."""
        chance = self._chance
        if not self._open or chance.random() >= self._struck_changes:
            return
        self._fault("split during a change", leader)
        company = [node_id for node_id in self._cluster.nodes if chance.random() < 0.25]
        self._cluster.network.split([leader.id, *company], hold=chance.random() < 0.5)
        self._world.after(chance.uniform(0.2, 0.8), self._heal)
        self._world.after(
            chance.random() * 0.03,
            chance.choice((lambda: self._strike(leader), self._wipe, lambda: None)),
        )

    def _wipe(self) -> None:
        """Loses one disk, unless that could lose the quorum and so require a restore."""
        node, last, previous = self._target(), self._checker.configurations[-1], self._wiped
        possible = [last, *(c for c in self._checker.proposed.values() if c.index > last.index)]
        if not self._open or node is None or not node.started:
            return
        if any(len(each.voters) < (2 if each.learner == node.id else 3) for each in possible):
            return
        if any(each.engine in self._removing for each in self._cluster.nodes.values()):
            return
        if previous and previous.in_service and not (previous.started and previous.engine.has_vote):
            return
        self._fault("wipe", node)
        self._wiped = node
        self.wipes += 1
        self._cluster.wipe(node)
        self._later(1.0, self._revive, node)


def main(first: int = 0, count: int = 2000) -> int:
    logging.disable(logging.CRITICAL)
    total: Counter[str] = Counter(violations=0)
    for seed in range(first, first + count):
        violations, counts = play(seed)
        total.update(counts, violations=bool(violations))
        if violations:
            print(f"seed {seed}: {violations[0]}", flush=True)
        if (seed + 1) % 100 == 0 or seed == first + count - 1:
            print(f"seeds {first} to {seed}: {dict(total)}", flush=True)
    return 1 if total["violations"] else 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
