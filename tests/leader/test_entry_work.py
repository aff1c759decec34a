"""The leader bounds the runs that one log entry creates."""

import asyncio

import pytest

from tests.support.leader import JOB, Node, until, virtual
from tocsin_node.core import command as c
from tocsin_node.core.batch import Successes
from tocsin_node.core.model import After, Misfire, Overlap
from tocsin_node.core.rules import fanout
from tocsin_node.leader import ticker
from tocsin_node.raft.errors import OutcomeUnknown


async def successes_with_dependants(node):
    await node.create(overlap=Overlap.ALLOW)
    for number in range(10):
        await node.create(f"default/d{number}", after=(After(JOB),))
    names = [await node.trigger() for _ in range(5)]
    tokens = [(await node.propose(c.Grant(name, "w", "i"))).last_token for name in names]
    return Successes(names, tokens, [name.encode() for name in names])


@virtual
async def test_reports_that_start_many_dependants_take_several_entries(monkeypatch):
    monkeypatch.setattr(fanout, "PART_RUNS", 20)
    node = Node()
    group = await successes_with_dependants(node)
    results = await node.replica.execute_many([group])
    assert [each.value.result for each in results] == group.results
    assert [len(commands) for _, commands, _ in node.engine.log[-3:]] == [2, 2, 1]
    assert len(node.state.waiting) == 50


@virtual
async def test_a_batch_that_was_applied_in_part_has_an_unknown_outcome(monkeypatch):
    monkeypatch.setattr(fanout, "PART_RUNS", 20)
    node = Node()
    group = await successes_with_dependants(node)
    node.engine.faults.extend(["", "refused"])
    with pytest.raises(OutcomeUnknown):
        await node.replica.execute_many([group])
    await node.replica.execute_many([group])
    assert len(node.state.waiting) == 50


@virtual
async def test_jobs_that_catch_up_are_batched_by_their_occurrences():
    node = Node()
    for number in range(20):
        await node.create(
            f"default/j{number}", every_s=1, misfire=Misfire.ALL, overlap=Overlap.ALLOW
        )
    await asyncio.sleep(50)
    async with node:
        await until(lambda: len(node.state.waiting) >= 1_000)
    work = [
        sum(len(one.decisions) for one in commands if isinstance(one, c.Fire))
        for _, commands, _ in node.engine.log
    ]
    assert max(work) == ticker.BATCH_MAX
