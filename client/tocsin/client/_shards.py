"""The `AsyncClient` methods that call ShardService."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from tocsin import _convert
from tocsin.client._base import ServiceCalls
from tocsin.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    NotAllowed,
    NotFound,
    Unavailable,
    WaitTimeout,
)
from tocsin.shards import Move, MoveState, Shard, ShardState
from tocsin.v1 import shard_pb2

POLL_S = 0.25
DIRECTORY_PAGE_SIZE = 1000


class ShardCalls(ServiceCalls):
    async def list_shards(self) -> list[Shard]:
        """Returns all shards by ID, including any that does not answer. Needs the monitor role.

        Example:
            >>> [(shard.id, shard.job_count) for shard in client.list_shards()]
            [(0, 1)]
        """
        request = shard_pb2.ListShardsRequest()
        found = await self._pool.call(lambda s: s.shards.ListShards, request, within=self.timeout)
        return [_convert.read(Shard, shard) for shard in found.shards]

    async def locate_namespaces(self, namespaces: Iterable[str]) -> dict[str, int]:
        """Returns the shard of each known namespace in which the caller has a role."""
        names, owners = _names(namespaces), dict[str, int]()
        for start in range(0, len(names), DIRECTORY_PAGE_SIZE):
            request = shard_pb2.GetDirectoryRequest(
                namespaces=names[start : start + DIRECTORY_PAGE_SIZE]
            )
            page = await self._pool.call(
                lambda s: s.shards.GetDirectory, request, within=self.timeout
            )
            owners.update(page.owners)
        return owners

    async def add_shard(self, *, port_offset: int = 0, wait_s: float = 120) -> Shard:
        """Adds a shard, or finishes adding the one that is founding, and waits until it is active.

        Args:
            port_offset: Added to each member's ports. Default: ten times the shard's ID.
            wait_s: How long to wait. Afterwards the shard is returned, although it is founding.

        Raises:
            FailedPrecondition: A port is in use, or a member is unreachable.
        """
        request = shard_pb2.AddShardRequest(port_offset=port_offset)
        # A retry names the shard, so that it adds no second one if only the response was lost.
        ids = iter((0, await self._next_shard_id()))

        def each_try(stubs: Any) -> Any:
            request.id = request.id or next(ids, 0)
            return stubs.shards.AddShard

        loop = asyncio.get_running_loop()
        deadline_s, is_recorded = loop.time() + wait_s, False
        while True:
            # The first shard restarts each node, and a sole node answers nothing meanwhile.
            within = max(self.timeout, deadline_s - loop.time()) if is_recorded else self.timeout
            try:
                added = await self._pool.call(each_try, request, within=within)
            except FailedPrecondition as error:
                if is_recorded or "removed_shard" not in error.metadata:
                    raise
                request.id += 1  # removed shards are not listed, and keep their IDs
                continue
            shard = _convert.read(Shard, added.shard)
            if shard.state is not ShardState.FOUNDING or loop.time() >= deadline_s:
                return shard
            request.id, is_recorded = shard.id, True
            await asyncio.sleep(POLL_S)

    async def _next_shard_id(self) -> int:
        """The ID of the founding shard, or else the lowest that a new one can get."""
        try:
            shards = await self.list_shards()
        except NotAllowed:
            return 0  # AddShard reports the role that it needs
        founding = (shard.id for shard in shards if shard.state is ShardState.FOUNDING)
        return next(founding, shards[-1].id + 1)

    async def remove_shard(self, shard_id: int) -> None:
        """Removes a shard that owns no namespace, and stops its processes.

        Raises:
            NotFound: There is no such shard.
            FailedPrecondition: It is home or is not empty, or a move or a backup is running.
        """
        request = shard_pb2.RemoveShardRequest(id=shard_id)
        await self._pool.call(lambda s: s.shards.RemoveShard, request, within=self.timeout)

    async def move_namespaces(
        self,
        namespaces: Iterable[str],
        *,
        to: int,
        force: bool = False,
        allow_older_workers: bool = False,
        validate_only: bool = False,
    ) -> Move:
        """Starts to move namespaces of one shard, and those tied to them. See `wait_for_move`.

        Args:
            namespaces: From 1 to 1,000 names.
            to: The ID of the target shard.
            force: End the attempts that would otherwise delay the move.
            allow_older_workers: Move them from home although workers that serve only home have
                served their queues in the last 30 days.
            validate_only: Only check the request, and return the planned move.

        Raises:
            NotFound: There is no such shard.
            FailedPrecondition: Another move, a backup or a tzdata update is running, or the target
                lacks room, or a shard's clock is wrong.
        """
        request = shard_pb2.MoveNamespacesRequest(
            namespaces=_names(namespaces),
            target=to,
            force=force,
            allow_older_workers=allow_older_workers,
            validate_only=validate_only,
        )
        started = await self._pool.call(
            lambda s: s.shards.MoveNamespaces, request, within=self.timeout
        )
        return _convert.read(Move, started.move)

    async def wait_for_move(
        self,
        move: Move,
        *,
        timeout: float | None = None,
        progress: Callable[[Move], None] | None = None,
    ) -> Move:
        """Waits until a move is done or aborted, and returns it. It waits out elections.

        Args:
            timeout: In seconds. The move goes on afterwards.
            progress: Called when its `detail` changes. `Client` calls it on its background thread.

        Raises:
            WaitTimeout: The time is up.
        """
        loop = asyncio.get_running_loop()
        start_s, detail = loop.time(), ""
        while move.state is MoveState.RUNNING:
            if progress is not None and move.detail != detail:
                progress(move)
                detail = move.detail
            if timeout is not None and loop.time() - start_s >= timeout:
                raise WaitTimeout(f"move {move.id} has not ended after {timeout:g} s", runs=())
            await asyncio.sleep(POLL_S)
            try:
                found = await self._moves(move.id)
            except Unavailable, DeadlineExceeded:
                continue
            if not found:
                raise NotFound(f"move {move.id} is no longer recorded")
            move = found[0]
        return move

    async def list_moves(self) -> list[Move]:
        """Returns the recent moves, newest first. Needs the monitor role."""
        return await self._moves(0)

    async def _moves(self, move_id: int) -> list[Move]:
        request = shard_pb2.ListMovesRequest(id=move_id)
        found = await self._pool.call(lambda s: s.shards.ListMoves, request, within=self.timeout)
        return [_convert.read(Move, move) for move in found.moves]

    async def abort_move(self, move_id: int) -> Move:
        """Asks for a move to be given up. It completes anyway if the source has released it."""
        request = shard_pb2.AbortMoveRequest(id=move_id)
        found = await self._pool.call(lambda s: s.shards.AbortMove, request, within=self.timeout)
        return _convert.read(Move, found.move)

    async def plan_balance(
        self, *, empty_shards: Iterable[int] = (), allow_older_workers: bool = False
    ) -> list[Move]:
        """Returns the moves that would even out the shards. Make them with `move_namespaces`.

        Args:
            empty_shards: Shards to move everything away from.
            allow_older_workers: See `move_namespaces`.
        """
        request = shard_pb2.PlanBalanceRequest(
            empty_shards=empty_shards, allow_older_workers=allow_older_workers
        )
        plan = await self._pool.call(lambda s: s.shards.PlanBalance, request, within=self.timeout)
        return [_convert.read(Move, move) for move in plan.moves]


def _names(namespaces: Iterable[str]) -> list[str]:
    return [namespaces] if isinstance(namespaces, str) else list(namespaces)
