"""Sends one team's largest messages, and reports how long each holds the nodes' event loops.

For a page, it also reports the longest delay of another team's HTTP call. The exit code is 1 if a
row gets an unexpected answer.

    python -m bench.largest [--jobs 100000] [--only ApplyJobs,heartbeat]
"""

import argparse
import asyncio
import contextlib
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import grpc

from bench import _cluster, _node
from bench._cluster import Cluster
from bench.largest import floods, frames, lists, pages
from bench.largest import team as data
from bench.largest.calls import CALLS, Call
from bench.largest.team import Team
from tocsin.v1.worker_pb2 import SessionRequest

# The leader must outlast a long stall or a busy machine, so that every row is measured.
SETTINGS = "raft: {election_timeout: [4s, 6s]}\n"
TARGET_MS = 50
DELAY_TARGET_MS = 1_000
FRAME_WITHIN_S = 40
QUIET_S = 0.25  # A row lasts until no node has applied an entry for this long.
QUIET_WITHIN_S = 5


@dataclass
class Row:
    name: str
    size_bytes: int = 0
    leader: str = ""
    from_s: float = 0.0
    to_s: float = 0.0
    leader_ms: int = 0
    follower_ms: int = 0
    entry_ms: int = 0  # the longest log entry, on any node
    delay_ms: int = 0
    problem: str = ""


def main() -> None:
    parser = _cluster.parser(__doc__, jobs=100_000)
    parser.add_argument("--only", default="", help="words, of which a row's name must have one")
    parser.add_argument("--floods", action="store_true", help="also overfill each list")
    parser.add_argument("--listed", type=int, default=50_000, help="the length of one job's lists")
    options = parser.parse_args()
    found = _cluster.run("largest", options, measure, SETTINGS, probed=True, secured=True, web=True)
    sys.exit(bool(found["unexpected"]))


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    async with cluster.client() as admin, contextlib.AsyncExitStack() as stack:
        team = await Team.onboard(cluster, admin)
        other = await Team.onboard(cluster, admin, pages.OTHER)
        stack.push_async_callback(team.close)
        await data.fill(team, options.jobs)
        first_term = team.term
        bench = Bench(team, options.only.split(","))
        await pages.other_teams_delay_s(team, other, pages.Page("/queues"))  # loads modules
        for page in pages.PAGES:
            await bench.page(page, other)
        for call in CALLS:
            await bench.call(call)
        for frame in frames.FRAMES:
            await bench.frame(frame)
        for subject, scenario in lists.SCENARIOS.items():
            await bench.long_list(f"list of {subject}", scenario, options.listed)
        if options.floods:
            await bench.floods()
        await team.find_leader()
    await asyncio.sleep(2 * _node.FLUSH_S)
    rows = bench.rows
    _read_gaps(cluster, rows)
    _print(rows)
    return {
        "rows": len(rows),
        "longest_ms": max(max(row.leader_ms, row.follower_ms) for row in rows),
        "longest_entry_ms": max(row.entry_ms for row in rows),
        "over_target": sum(max(row.leader_ms, row.follower_ms) > TARGET_MS for row in rows),
        "longest_delay_ms": max(row.delay_ms for row in rows),
        "delays_over_target": sum(row.delay_ms > DELAY_TARGET_MS for row in rows),
        "elections": team.term - first_term,
        "unexpected": [row.name for row in rows if row.problem],
    }


class Bench:
    def __init__(self, team: Team, words: list[str]) -> None:
        self._team, self._words = team, words
        self.rows: list[Row] = []

    async def call(self, call: Call) -> None:
        if (row := await self._begin(f"{call.method.partition('/')[2]}: {call.shape}")) is None:
            return
        with _noting_problems(row, call.refusal):
            fields = await call.fields(self._team) if callable(call.fields) else call.fields
            message = data.request(call.method, fields).SerializeToString()
            async with self._measuring(row, len(message)):
                response = await self._team.send(call.method, message)
            row.problem = next(iter(data.refusals(response)), "")

    async def frame(self, frame: frames.Frame) -> None:
        if (row := await self._begin(f"{frame.kind}: {frame.shape}")) is None:
            return
        with _noting_problems(row):
            async with (
                asyncio.timeout(FRAME_WITHIN_S),
                frames.prepared(self._team, frame) as (session, message),
                self._measuring(row, len(message)),
            ):
                await session.send(frame.kind, message)

    async def long_list(self, name: str, scenario: lists.Scenario, count: int) -> None:
        """Measures each step of a scenario. Its steps depend on each other, so it runs whole."""
        if not any(word in name for word in self._words):
            return
        async with self._team.cluster.client(timeout=lists.WITHIN_S) as client:
            steps = scenario(self._team, client, count)
            step = await anext(steps)
            while step and (row := await self._begin(f"{name}: {step}")):
                step = ""
                with _noting_problems(row):
                    async with self._measuring(row, 0):
                        step = await anext(steps, "")

    async def floods(self) -> None:
        """Overfills each list of each method's first request. Any answer is expected."""
        for call in {each.method: each for each in reversed(CALLS)}.values():
            paths = list(floods.lists(data.descriptor(call.method).input_type))
            if not paths:
                continue
            fields = await call.fields(self._team) if callable(call.fields) else call.fields
            for path in paths:
                names = ".".join(field.name for field in path)
                if row := await self._begin(f"flood of {call.method.partition('/')[2]}: {names}"):
                    message = floods.flooded(data.request(call.method, fields), path)
                    with contextlib.suppress(grpc.aio.AioRpcError):
                        async with self._measuring(row, len(message)):
                            await self._team.send(call.method, message)
        for frame in {each.kind: each for each in frames.FRAMES}.values():
            field = SessionRequest.DESCRIPTOR.fields_by_name[frame.kind]
            for path in floods.lists(field.message_type, (field,)):
                if row := await self._begin(f"flood of {'.'.join(each.name for each in path)}"):
                    await self._flood_frame(row, frame._replace(lease_count=1), path)

    async def _flood_frame(self, row: Row, frame: frames.Frame, path: floods.Path) -> None:
        async with frames.prepared(self._team, frame) as (session, valid):
            message = floods.flooded(SessionRequest.FromString(valid), path)
            with contextlib.suppress(grpc.aio.AioRpcError, ConnectionError):
                async with self._measuring(row, len(message)):
                    await session.send(frame.kind, message)

    async def page(self, page: pages.Page, other: Team) -> None:
        if (row := await self._begin(f"HTTP {page.path}")) is None:
            return
        with _noting_problems(row):
            async with self._measuring(row, 0):
                row.delay_ms = round(
                    1_000 * await pages.other_teams_delay_s(self._team, other, page)
                )

    async def _begin(self, name: str) -> Row | None:
        if not any(word in name for word in self._words):
            return None
        print(time.strftime("%X"), name, file=sys.stderr)
        await self._team.find_leader()
        self.rows.append(Row(name.removesuffix(": "), leader=self._team.leader))
        return self.rows[-1]

    @contextlib.asynccontextmanager
    async def _measuring(self, row: Row, size_bytes: int) -> AsyncIterator[None]:
        await self._until_quiet()
        row.size_bytes, row.from_s = size_bytes, time.monotonic()
        try:
            yield
        finally:
            await self._until_quiet()
            row.to_s = time.monotonic()

    async def _until_quiet(self) -> None:
        """Waits until every node has applied the work that a message has started."""
        admin, nodes = self._team.admin, self._team.cluster.scratch.node_ids
        before: set[int] = set()
        for _ in range(round(QUIET_WITHIN_S / QUIET_S)):
            applied = {(await admin.cluster_status(node)).applied_index for node in nodes}
            if applied == before:
                return
            before = applied
            await asyncio.sleep(QUIET_S)


@contextlib.contextmanager
def _noting_problems(row: Row, refusal: str = "") -> Any:
    try:
        yield
    except grpc.aio.AioRpcError as error:
        if error.code().name != refusal:
            row.problem = f"{error.code().name}: {error.details()}"
    except (AssertionError, ConnectionError, TimeoutError) as error:
        row.problem = repr(error)


def _read_gaps(cluster: Cluster, rows: list[Row]) -> None:
    for node in cluster.scratch.node_ids:
        long = [gap for gap in _node.gaps(cluster.gaps_file(node), 0) if gap.loop_cpu_s > 0.001]
        for row in rows:
            during = [gap for gap in long if row.from_s < gap.end_s <= row.to_s]
            longest_ms = round(1_000 * max((gap.loop_cpu_s for gap in during), default=0))
            entry_ms = round(1_000 * max((gap.entry_cpu_s for gap in during), default=0))
            row.entry_ms = max(row.entry_ms, entry_ms)
            if node == row.leader:
                row.leader_ms = longest_ms
            else:
                row.follower_ms = max(row.follower_ms, longest_ms)


def _print(rows: list[Row]) -> None:
    print("leader_ms follower_ms entry_ms delay_ms       kB  message", file=sys.stderr)
    for row in sorted(rows, key=lambda row: max(row.leader_ms, row.follower_ms)):
        figures = f"{row.leader_ms:9} {row.follower_ms:11} {row.entry_ms:8} {row.delay_ms or '':8}"
        size = f"{row.size_bytes // 1_000:8}"
        print(figures, size, "", row.name, row.problem[:200], file=sys.stderr)


if __name__ == "__main__":
    main()
