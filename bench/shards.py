"""The mixed herd on several shards against one: CPU and memory of each process.

Each round runs bench.mixed twice, on new clusters. The exit code is 1 if a run was lost.
`--bulk` compares storing and listing instead. bench/README.md describes the fields.

    python -m bench.shards [--jobs 100000] [--shards 4] [--rounds 1] [--bulk] [--json]
"""

import argparse
import asyncio
import json
import sys
from collections.abc import Iterable, Sequence
from statistics import mean, median
from typing import Any

from bench import _bulk, _cluster, _shards, mixed
from bench._cluster import Cluster
from tocsin.shards import Shard

TARGETS = {"busiest_cpu_s": 0.35, "largest_growth_mb": 0.4, "total_cpu_s": 1.3}
STORE_MARGIN = 1.3  # over the longest time that storing has taken in earlier rounds
KINDS = ("unsharded", "sharded")
FIGURES = (
    *TARGETS,
    *("leader_us_per_run", "follower_us_per_run", "workers_us_per_run", "busiest_worker_cpu_s"),
    *("bytes_per_job", "idle_percent", "base_mb", "supervisor_idle_percent", "supervisor_base_mb"),
    *("largest_share", "stored_s", "waited_s", "drained_s"),
    *_bulk.FIGURES,
)
DETAILS = (
    *mixed.FAULTS,
    *("calls_again", "shares", "leader_changes", "cpu_s", "grown_mb"),
    *("calibration_us", "load_average_after"),
)


def main() -> None:
    parser = mixed.herd_parser(__doc__)
    add = parser.add_argument
    add("--shards", type=int, default=4, help="including home")
    add("--rounds", type=int, default=1)
    add("--idle-s", type=float, default=5, help="how long to measure the empty cluster")
    add("--by-team", action="store_true", help="store one team's jobs after another's")
    add("--bulk", action="store_true", help="store, list and move instead of running the herd")
    add("--only", choices=KINDS, help="run one herd, and compare nothing")
    parser.set_defaults(jobs=100_000, firings=1, sessions=0, readers=1, kill_leader=False)
    options = mixed.checked_options(parser, sys.argv[1:])
    if options.shards < 2 or options.rounds < 1 or options.idle_s <= 0:
        parser.error("--shards must be at least 2, and --rounds and --idle-s above 0")
    if options.only:
        found = _cluster.run("shards", options, _bulk.measure if options.bulk else measure)
        sys.exit(any(found[fault] for fault in mixed.FAULTS))
    sizes = {name: getattr(options, name) for name in ("jobs", "shards", "nodes", "rounds", "mix")}
    found = {"bench": "shards", **sizes, **_cluster.surroundings()}
    found |= compare(_rounds(options), _bulk.TARGETS if options.bulk else TARGETS)
    _cluster.report(found, as_json=options.json)


def _rounds(options: argparse.Namespace) -> list[dict[str, Any]]:
    # The allowance for storing is passed separately, because a repeat raises it.
    allowances = argparse.ArgumentParser()
    allowances.add_argument("--store-s")
    _, flags = allowances.parse_known_args(sys.argv[1:])
    rounds: list[dict[str, Any]] = []
    for number in range(options.rounds):
        herds = {}
        for kind in reversed(KINDS) if number % 2 else KINDS:
            stored_s = max((each[kind].get("stored_s", 0) for each in rounds), default=0)
            store_s = STORE_MARGIN * stored_s or options.store_s or 0
            herd = mixed.run_once(*flags, f"--only={kind}", module="bench.shards", store_s=store_s)
            herds[kind] = {name: herd[name] for name in (*FIGURES, *DETAILS) if name in herd}
            print(f"round {number + 1}, {kind}: {json.dumps(herds[kind])}", file=sys.stderr)
        rounds.append(herds)
    return rounds


def compare(
    rounds: Sequence[dict[str, Any]], targets: dict[str, float] = TARGETS
) -> dict[str, Any]:
    """The medians of each kind, and of the ratios within each round."""
    found: dict[str, Any] = {"each_round": rounds, "ratios": {}}
    for kind in KINDS:
        names = [name for name in FIGURES if name in rounds[0][kind]]
        found[kind] = {n: round(median(each[kind][n] for each in rounds), 3) for n in names}
    for name, target in targets.items():
        ratios = [each["sharded"][name] / max(each["unsharded"][name], 0.01) for each in rounds]
        found["ratios"][name] = {
            "median": round(median(ratios), 3),
            "each": [round(ratio, 3) for ratio in ratios],
            "target": target,
        }
    return found


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    async with cluster.client() as client:
        await _shards.grow_to(cluster, client, options.shards if options.only == "sharded" else 1)
        idle = await _idle(cluster, options.idle_s)
        before = await client.list_shards()
        herd = await mixed.measure(cluster, options)
        shards = await client.list_shards()
    changes = sum(old.leader_id != new.leader_id for old, new in zip(before, shards, strict=True))
    return herd | idle | _costs(cluster, shards, herd) | {"leader_changes": changes}


async def _idle(cluster: Cluster, seconds: float) -> dict[str, float]:
    before = cluster.cpu_s()
    await asyncio.sleep(seconds)
    used_s, rss_mb = _cluster.used_s(before, cluster.cpu_s()), cluster.rss_mb()

    def means(names: Iterable[str], prefix: str = "") -> dict[str, float]:
        return {
            f"{prefix}idle_percent": round(100 * mean(used_s[n] for n in names) / seconds, 2),
            f"{prefix}base_mb": round(mean(rss_mb[name] for name in names), 1),
        }

    nodes = cluster.scratch.node_ids
    if not cluster.shard_pids:
        return means(nodes)
    return means(cluster.shard_pids) | means(nodes, "supervisor_")


def _costs(cluster: Cluster, shards: Sequence[Shard], herd: dict[str, Any]) -> dict[str, Any]:
    cpu_s, grown_mb, nodes = herd["cpu_s"], herd["grown_mb"], cluster.scratch.node_ids
    jobs = sum(shard.job_count for shard in shards)
    leaders_s = followers_s = growth_mb = 0.0
    for shard in shards:
        suffix = f"/{shard.id}" if cluster.shard_pids else ""
        leaders_s += cpu_s[shard.leader_id + suffix]
        followers_s += sum(cpu_s[node + suffix] for node in nodes if node != shard.leader_id)
        growth_mb += max(grown_mb[node + suffix] for node in nodes)
    workers_s = [used_s for name, used_s in cpu_s.items() if name not in grown_mb]
    shares = [round(shard.job_count / jobs, 3) for shard in shards]
    return {
        "busiest_cpu_s": max(cpu_s[name] for name in grown_mb),
        "largest_growth_mb": max(grown_mb.values()),
        "total_cpu_s": round(sum(cpu_s.values()), 2),
        "leader_us_per_run": round(leaders_s * 1e6 / jobs, 1),
        "follower_us_per_run": round(followers_s * 1e6 / jobs / max(1, len(nodes) - 1), 1),
        "workers_us_per_run": round(sum(workers_s) * 1e6 / jobs, 1),
        "busiest_worker_cpu_s": max(workers_s),
        "bytes_per_job": round(growth_mb * 1e6 / jobs),
        "shares": shares,
        "largest_share": max(shares),
    }


if __name__ == "__main__":
    main()
