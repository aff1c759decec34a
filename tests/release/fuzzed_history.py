"""Writes the logs of a release's own fuzzer: `python fuzzed_history.py LOGS SEED...`.

It runs under release 0.10.0, with that release's `tests` package. The fuzzer has an action for
every command, so this module adds none. The bounds keep their real values, as in a replay.
"""

import random
import sys
from collections import defaultdict
from pathlib import Path

import msgspec

from tests.fuzz import history, log
from tocsin_node.core.batch import pack
from tocsin_node.core.command import SCHEMA

STEPS = 300
SWARMS = 2  # for each seed


def play(seed, steps, *, is_swarm):
    """Returns the entries of each shard."""
    logs, append = defaultdict(list), log.Log.append

    def recording(shard_log, now_ms, commands):
        logs[shard_log].append((shard_log.state.log_index + 1, now_ms, pack(commands)))
        return append(shard_log, now_ms, commands)

    log.Log.append = recording
    try:
        cluster = history.Cluster(seed, log.Observer(), schema=SCHEMA, is_swarm=is_swarm)
        for step in steps:
            cluster.take(*step)
    finally:
        log.Log.append = append
    return list(logs.values())


def main(path, *seeds):
    logs = []
    for seed in map(int, seeds):
        logs += play(seed, history.random_steps(random.Random(seed), STEPS), is_swarm=False)
        for own in range(seed * SWARMS, (seed + 1) * SWARMS):
            logs += play(own, history.swarm(own).steps, is_swarm=True)
    Path(path).write_bytes(msgspec.msgpack.encode(logs))


if __name__ == "__main__":
    main(*sys.argv[1:])
