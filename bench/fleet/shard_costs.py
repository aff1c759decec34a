"""Divides the CPU time of a herd among the shards and their processes."""

from collections import Counter
from collections.abc import Mapping
from statistics import mean

from bench.fleet._steps import Found
from bench.fleet.usage import Duty, Part
from tocsin.shards import Shard


def shard_costs(shard: Shard, used_s: Counter[Part], runs: Mapping[int, int]) -> Found:
    """The CPU of one process of each kind, per run of this shard. `runs` counts them by shard."""
    nodes = shard.api_addresses.keys()

    def per_run_us(duty: Duty, *among: str) -> float:
        mean_s = mean(used_s[Part(node, duty, shard.id)] for node in among)
        return round(1e6 * mean_s / max(1, runs[shard.id]), 1)

    own_s = sum(seconds for part, seconds in used_s.items() if part.shard == shard.id)
    return {
        "shard": shard.id,
        "leader": shard.leader_id,
        "share_of_runs": round(runs[shard.id] / sum(runs.values()), 3),
        "share_of_cpu": round(own_s / used_s.total(), 3),
        "leader_us_per_run": per_run_us(Duty.REPLICA, shard.leader_id),
        "follower_us_per_run": per_run_us(Duty.REPLICA, *nodes - {shard.leader_id}),
        "archive_us_per_run": per_run_us(Duty.ARCHIVE, *nodes),
        "helper_us_per_run": per_run_us(Duty.HELPER, *nodes),
    }


def node_costs(used_s: Counter[Part], runs: int) -> Found:
    """The CPU of all processes of each node, per run of the whole herd."""
    by_node: Counter[str] = Counter()
    for part, seconds in used_s.items():
        by_node[part.node] += seconds
    return {node: round(1e6 * by_node[node] / runs, 1) for node in sorted(by_node)}
