"""What many runs have in common is said once, both ways; to a node that reads it, and no other."""

import asyncio
import logging
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from tocsin import Context, Worker
from tocsin.v1 import run_pb2, worker_pb2

FIELDS = (
    *("run", "job", "attempt", "max_attempts", "nominal_time", "due_time", "covers_from"),
    *("covers_to", "covers_count", "fencing_token", "idempotency_key", "queue", "handler"),
    *("worker_id", "checkpoint", "upstream_run", "event"),
)

Groups = worker_pb2.Assignments.Group


def common(token: int, **fields: Any) -> worker_pb2.Assignments.Item:
    return worker_pb2.Assignments.Item(
        lease=worker_pb2.Lease(attempt=2, fencing_token=token),
        handler="work",
        queue="default",
        max_attempts=3,
        lease_duration=Duration(seconds=30),
        attempt_timeout=Duration(seconds=60),
        **fields,
    )


async def test_a_run_of_a_group_is_given_what_an_item_for_it_would_say(kit: Any) -> None:
    node = await kit.node()
    worker = Worker([node.address], slots=8)
    seen: dict[str, dict[str, Any]] = {}

    @worker.handler
    async def work(ctx: Context, region: str = "") -> None:
        told = {name: getattr(ctx, name) for name in FIELDS} | {"region": region}
        told["left"] = ctx.deadline - datetime.now(UTC) > timedelta(seconds=30)
        seen[ctx.run] = told

    kit.serve(worker)
    stream = await node.accept()
    assert (await stream.frame("hello")).reads_groups
    stream.welcome()
    plain = common(41, nominal_time=Timestamp(seconds=5), due_time=Timestamp(seconds=6))
    rich = common(
        42,
        covers_from_time=Timestamp(seconds=1),
        covers_to_time=Timestamp(seconds=9),
        covers_count=4,
        checkpoint=b"half",
        upstream_run="a/up/1",
        event=run_pb2.Event(kind=run_pb2.EVENT_KIND_DEAD_LETTER, job="a/b", run="a/b/1"),
    )
    payloads = [b'{"region": "ny"}', b"{}", b""]
    runs = ["a/b/1", "a/c/1", "a/d/1"]
    groups = [
        Groups(common=plain, runs=runs, job_uids=[7, 8, 9], payloads=payloads),
        Groups(common=rich, runs=["a/e/1"], job_uids=[10]),
    ]
    stream.send(assignments=worker_pb2.Assignments(seq=1, groups=groups))
    await kit.until(lambda: len(seen) == 4)
    in_groups, seen = seen, {}

    items = []
    for group in groups:
        for place, run in enumerate(group.runs):
            item = worker_pb2.Assignments.Item()
            item.CopyFrom(group.common)
            item.lease.run, item.lease.fencing_token = run, item.lease.fencing_token + 10
            item.payload = group.payloads[place] if group.payloads else b""
            item.idempotency_key = f"{run}#{group.job_uids[place]}"
            items.append(item)
    stream.assign(*items, seq=2)
    await kit.until(lambda: len(seen) == 4)
    assert in_groups == {
        run: told | {"fencing_token": told["fencing_token"] - 10} for run, told in seen.items()
    }
    assert [seen[run]["region"] for run in runs] == ["ny", "", ""]
    assert seen["a/b/1"]["idempotency_key"] == "a/b/1#7"


async def test_successes_travel_as_lists_and_all_but_the_named_ones_are_acknowledged(
    kit: Any, caplog: pytest.LogCaptureFixture
) -> None:
    node = await kit.node()
    worker = Worker([node.address], slots=8)
    let_go = asyncio.Event()

    @worker.handler
    async def work(ctx: Context, number: int) -> int | None:
        await let_go.wait()
        if number == 0:
            raise ValueError("no")
        return number if number < 3 else None

    served = kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    runs = [f"a/b/{number}" for number in range(4)]
    payloads = [b'{"number": %d}' % number for number in range(4)]
    group = Groups(common=common(41), runs=runs, job_uids=[7] * 4, payloads=payloads)
    stream.send(assignments=worker_pb2.Assignments(seq=1, groups=[group]))
    await stream.until(lambda: any(beat.items for beat in stream.of_kind("heartbeat")))
    let_go.set()
    frames = await stream.until(
        lambda: (
            sum(
                len(each.items) + len(each.successes.runs) for each in stream.of_kind("completions")
            )
            == 4
            and stream.of_kind("completions")
        )
    )
    told = {
        run: (token, result)
        for frame in frames
        for run, token, result in zip(
            frame.successes.runs,
            frame.successes.fencing_tokens,
            frame.successes.results or [b""] * len(frame.successes.runs),
            strict=True,
        )
    }
    assert told == {"a/b/1": (41, b"1"), "a/b/2": (41, b"2"), "a/b/3": (41, b"")}
    (failed,) = [item for frame in frames for item in frame.items]
    assert (failed.lease.run, failed.lease.attempt, failed.error.kind) == ("a/b/0", 2, "ValueError")

    worker.drain()
    late = worker_pb2.CompletionAcks.Item(
        lease=worker_pb2.Lease(run="a/b/2", fencing_token=41),
        outcome=worker_pb2.COMPLETION_OUTCOME_FENCED,
        current_token=50,
    )
    with caplog.at_level(logging.WARNING, "tocsin.worker"):
        for frame in frames:
            named = [late] if "a/b/2" in frame.successes.runs else []
            acks = worker_pb2.CompletionAcks(seq=frame.seq, items=named, rest_applied=True)
            stream.send(completion_acks=acks)
        await served.finished()  # nothing is left to be acknowledged
    assert "a/b/2: the report with token 41 came too late" in caplog.text
    assert "never acknowledged" not in caplog.text


async def test_frames_that_come_at_once_are_taken_in_their_order(kit: Any) -> None:
    node = await kit.node()
    worker = Worker([node.address], slots=8)

    @worker.handler
    async def work(ctx: Context) -> None:
        await asyncio.Event().wait()

    kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    lease = kit.item("a/b/1", 41).lease
    frames = [
        worker_pb2.SessionResponse(
            assignments=worker_pb2.Assignments(seq=1, items=[kit.item("a/b/1", 41)])
        ),
        worker_pb2.SessionResponse(cancel=worker_pb2.Cancel(lease=lease, reason="not wanted")),
    ]
    stream.send(several=worker_pb2.Several(frames=frames))
    assert (await stream.report("a/b/1", 41)).cancelled


async def test_what_a_worker_takes_is_said_with_its_reports(
    kit: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tocsin.worker._link._credit.COALESCE", 3_600.0)
    monkeypatch.setattr("tocsin.worker._link._credit.COALESCE_LITTLE", 3_600.0)
    node = await kit.node()
    worker = Worker([node.address], slots=8)

    @worker.handler
    async def work(ctx: Context) -> None:
        pass

    kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    await stream.credit(8, 0)
    stream.assign(kit.item("a/b/1", 41))
    reports = await stream.frame("completions")
    assert (reports.credit.slots, reports.credit.seen_assign_seq) == (8, 1)
    own_frames = [(credit.slots, credit.seen_assign_seq) for credit in stream.of_kind("credit")]
    assert own_frames == [(8, 0), (7, 1)]  # the second one acknowledges the assignment
