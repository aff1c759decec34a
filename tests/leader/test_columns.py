"""Runs of different jobs share one group, and mean the same in every form of frame."""

import asyncio

from tests.support.leader import Node, virtual
from tests.support.log import single_commands
from tocsin.v1 import worker_pb2
from tocsin.worker._attempts._assigned import FIELDS, Assignment
from tocsin_node.core.batch import BYTES_MAX, pack
from tocsin_node.core.model import RetryPolicy
from tocsin_node.service.workers._assigning import put_assignments
from tocsin_node.service.workers._reports import commands_of


def as_read_by_a_worker(frame):
    found = [(item.lease.run, item.payload, Assignment(item), 0) for item in frame.items]
    for group in frame.groups:
        terms = Assignment(group.common, group)
        found += [(run, group.payloads[at], terms, at) for at, run in enumerate(group.runs)]
    return {
        terms.idempotency_key(run, at): (
            *(payload, terms.handlers[at], terms.timeouts[at], terms.token),
            *(terms.known.get(name) or terms.field(name, at) for name in FIELDS),
        )
        for run, payload, terms, at in found
    }


@virtual
async def test_different_jobs_share_a_group_only_if_the_worker_reads_columns():
    async with Node() as node:
        for n, name in enumerate("abc", start=1):
            retry = RetryPolicy(n, 1_000, 2_000, 60_000)
            own = {"handler": name, "queue": name, "attempt_timeout_ms": n * 1_500, "retry": retry}
            await node.create(f"{name}/job", **own)
            await node.trigger(f"{name}/job", name.encode())
            await asyncio.sleep(0.123)
        worker = node.worker(queues=list("abc"), handlers=list("abc"))
        worker.hello.reads_groups = worker.hello.reads_columns = True
        await worker.greet()
        columns = await worker.next("assignments")
        runs = [(run, run.template, run.payload) for run in node.state.runs.values()]
        items, groups = worker_pb2.Assignments(), worker_pb2.Assignments()
        put_assignments(items, 1, runs, in_groups=False, in_columns=False)
        put_assignments(groups, 1, runs, in_groups=True, in_columns=False)
        assert (len(items.items), len(groups.groups), len(columns.groups)) == (3, 3, 1)
        assert as_read_by_a_worker(columns) == as_read_by_a_worker(items)
        assert as_read_by_a_worker(groups) == as_read_by_a_worker(items)


def test_results_of_any_size_are_grouped_in_order_and_fit_an_operation():
    sizes = [20_000, 200, 0, 20_000, *[16_000] * 10, 200, 20_000]
    frame = worker_pb2.Completions()
    frame.successes.runs.extend(f"a/b/{n}" for n in range(len(sizes)))
    frame.successes.fencing_tokens.extend(range(len(sizes)))
    frame.successes.results.extend(map(bytes, sizes))
    commands = list(commands_of(frame, result_bytes_max=16_384))
    assert len(commands) == 9
    assert max(map(len, pack(commands))) <= BYTES_MAX
    logged = [each for payload in pack(commands) for each in single_commands(payload)]
    assert {each.outcome.name for each in logged} == {"SUCCEEDED"}
    assert [(each.token, len(each.result), bool(each.details)) for each in logged] == [
        (n, 0, True) if size == 20_000 else (n, size, False) for n, size in enumerate(sizes)
    ]
