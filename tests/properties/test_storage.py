"""Nodes evict the same outputs, whenever they loaded a snapshot."""

import random

import pytest
from msgspec.structs import replace

from tests.properties import test_groups
from tests.support import histories
from tests.support.log import single_commands
from tocsin_node.core import command as c
from tocsin_node.core.machine import apply_entry
from tocsin_node.core.model import ByteLimits
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.state import State


def with_output(command, chance):
    if not isinstance(command, c.Complete):
        return command
    size = chance.choice((0, 5, 20))
    return replace(command, result=bytes(size), error_message="e" * size)


@pytest.mark.parametrize("play", [histories.play, test_groups.play], ids=["world", "groups"])
@pytest.mark.parametrize("seed", range(4))
def test_outputs_stay_within_the_limit_on_every_node(play, seed):
    chance, steady, restarted = random.Random(seed), State(), State()
    setup = [c.UseSchema(5), c.SetByteLimits(ByteLimits(outputs=60))]
    for index, stamp_ms, payloads in play(seed).log:
        commands = [with_output(one, chance) for each in payloads for one in single_commands(each)]
        for state in (steady, restarted):
            apply_entry(state, index, stamp_ms, setup + commands)
        setup = []
        runs = steady.runs.values()
        stored = sum(len(r.result) + sum(len(a.error_message) for a in r.attempts) for r in runs)
        assert steady.usage.output_bytes == stored <= 60
        if chance.random() < 0.2:
            assert snapshot(restarted) == snapshot(steady)
            restarted = restore(snapshot(restarted))
