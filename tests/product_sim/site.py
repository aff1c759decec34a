"""The installation: its teams, queues, hosts and cluster file."""

import functools
from pathlib import Path

from tests.scheduler_sim import nodes
from tocsin._transport.credentials import format_hash, token_hash
from tocsin_node.config import parse

TEAMS = ("alpha", "bravo")
# A job depends only on jobs before it, so there are no cycles.
JOBS = ("alpha/a", "alpha/b", "bravo/c", "bravo/d", "alpha/e", "alpha/f")
HOSTS = {"alpha1": ("alpha", "alpha-big"), "alpha2": ("alpha",), "bravo1": ("bravo",)}
ALL_NAMESPACES = "admin/all"
SUBSCRIPTIONS = (ALL_NAMESPACES, "alpha/pager", "bravo/pager")  # no worker offers their handler
ON_CALL = "admin/on-call"  # the subscription of swarm/on_call.py, which no history includes
ROOT_TOKEN = "tocsin_" + "r" * 43
READER = "reader:1"  # the address of the replica that only serves reads


def team_of(name):
    return name.partition("/")[0]


def watches(subscription, job):
    return subscription == ALL_NAMESPACES or team_of(subscription) == team_of(job)


def queues_of(team):
    return sorted(
        {queue for queues in HOSTS.values() for queue in queues if queue.startswith(team)}
    )


def hosts_of(queue):
    return [host for host, queues in HOSTS.items() if queue in queues]


def limits(rng):
    """Values for `limits:` in the cluster file. Histories reach the low ones."""
    return {
        "pending_runs": rng.choice((1_000, 1_000, 20, 8)),
        "runs_per_job": rng.choice((100, 100, 3, 1)),
        "finished_runs": rng.choice((1_000, 1_000, 1_000, 10)),
    }


def config(limits):
    return _parsed(", ".join(f"{key}: {value}" for key, value in limits.items()))


@functools.cache
def _parsed(limits):
    text = f"""
version: 1
cluster_id: product
data_dir: unused
raft: {{certs: unused}}
auth: {{admins: ["{format_hash(token_hash(ROOT_TOKEN))}"]}}
limits: {{{limits}}}
nodes:
"""
    for n in (1, 2, 3):
        text += f'  - {{id: n{n}, raft: "127.0.0.1:70{n}0", api: "127.0.0.1:70{n}1"}}\n'
    return parse(text, path=Path("/simulated/cluster.yaml"), env={})


class SecuredCluster(nodes.SchedulerSimCluster):
    def catch_up(self, node):
        """A follower has to know the cluster's schema before it can forward requests."""
        engine = node.group.engine
        while engine.applied_index < self._sim.history.index:
            node.loop.perform(engine._apply_next)

    def _restart(self, node_id):
        super()._restart(node_id)
        self.catch_up(self.nodes[node_id])

    def at(self, address):
        return self._sim.replicas.reader if address == READER else super().at(address)
