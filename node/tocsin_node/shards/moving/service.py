"""The calls that start, list, abort and plan moves. Home's leader serves them."""

import asyncio
from collections.abc import Collection, Iterable, Iterator

from msgspec.structs import replace

from tocsin.v1 import shard_pb2
from tocsin_node import admission
from tocsin_node.admission import RequestError, Violations
from tocsin_node.admission.fields import QUEUE_ALLOWED
from tocsin_node.core.access import ADMIN_NAMESPACE
from tocsin_node.core.command import AbortDeparture, BeginMove
from tocsin_node.core.movement import NAMESPACES_MAX, Move, MoveState
from tocsin_node.core.moving import home
from tocsin_node.core.rules.sharding import exclusive, fence_ties
from tocsin_node.core.rules.sharding.old_workers import old_worker_queues
from tocsin_node.core.sharding import HOME, SHARDS_MAX
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service import status
from tocsin_node.service._convert import put_time
from tocsin_node.service.context import CallContext
from tocsin_node.shards.moving import balance, checks, survey
from tocsin_node.shards.moving.announcer import announcement
from tocsin_node.shards.moving.balance import Group
from tocsin_node.shards.procedures import CALL_TIMEOUT_S, Peers
from tocsin_node.shards.routing.placing import ADOPT

PROGRESS_TIMEOUT_S = 1.0
RESPONSE_BYTES_MAX = 3 << 20  # a longer list or plan is cut short

_STATES = {
    MoveState.RUNNING: shard_pb2.MOVE_STATE_RUNNING,
    MoveState.MOVED: shard_pb2.MOVE_STATE_DONE,
    MoveState.ABORTED: shard_pb2.MOVE_STATE_ABORTED,
    MoveState.FAILED: shard_pb2.MOVE_STATE_ABORTED,
}


class MoveService:
    def __init__(self, replica: Replica, peers: Peers) -> None:
        self._replica = replica
        self._peers = peers

    async def move(
        self, request: shard_pb2.MoveNamespacesRequest, context: CallContext
    ) -> shard_pb2.MoveNamespacesResponse:
        requested, target = _namespaces(request), request.target
        await self._fresh(context)
        state = self._replica.state
        if (refused := home.target_refusal(state, target)) is not None:
            raise status.of_rejected(refused)
        running = state.moves.unfinished()
        left = [name for name in requested if home.shard_of(state, name) != target]
        if running is not None and home.is_repeat(running, left or requested, target):
            if request.force and not running.force and running.state is MoveState.RUNNING:
                raise RequestError(
                    "SHARD_REFUSED",
                    f"move {running.epoch} was started without --force; run tocsin shard abort, "
                    "and then repeat this command",
                )
            return shard_pb2.MoveNamespacesResponse(move=await self._described(running))
        if not left:
            move = _planned(Group(dict.fromkeys(requested, ""), 0, 0), target, target)
            move.state = shard_pb2.MOVE_STATE_DONE
            return shard_pb2.MoveNamespacesResponse(move=move)
        source = self._source_of(left)
        prefixed = fence_ties.groups(fence_ties.overlaps(state.access.namespaces.values()))
        granted = {other for name in left for other in prefixed.get(name, ())}
        await self._complete_placements(source, sorted(granted), context)
        group = await self._peers.call(source, survey.TIED, left, timeout_s=_timeout_s(context))
        if source == HOME and not request.allow_older_workers:
            self._refuse_if_older_workers(group.ties)
        if source == HOME and not request.force:
            await self._refuse_if_fence_stays(group.ties)
        ties = tuple((name, why) for name, why in group.ties.items() if why)
        command = BeginMove(
            tuple(sorted(group.ties)), source, target, request.force, ties, group.job_count
        )
        if (refused := home.cannot_begin(self._replica.state, command)) is not None:
            raise status.of_rejected(refused)
        await self._refuse_if_obstacle(command, context)
        if request.validate_only:
            return shard_pb2.MoveNamespacesResponse(move=_planned(group, source, target))
        epoch = (await self._replica.execute(command, timeout=context.timeout_s())).value
        assert isinstance(epoch, int)
        return shard_pb2.MoveNamespacesResponse(move=_message(self._find(epoch)))

    async def _complete_placements(
        self, shard: int, namespaces: Iterable[str], context: CallContext
    ) -> None:
        """Has a shard adopt those namespaces that home placed there. It may have missed some."""
        if shard == HOME:
            return
        placements = map(self._replica.state.sharding.directory.get, namespaces)
        async for part in TimeSlice(self._replica.clock).parts(placements, NAMESPACES_MAX):
            if own := [each for each in part if each is not None and each.shard == shard]:
                await self._peers.call(shard, ADOPT, own, timeout_s=_timeout_s(context))

    async def _refuse_if_obstacle(self, move: BeginMove, context: CallContext) -> None:
        request, timeout_s = (list(move.namespaces), move.target), _timeout_s(context) * 2 / 3
        try:
            found = await self._peers.call(
                move.source, checks.OBSTACLE, request, timeout_s=timeout_s
            )
        except RequestError:
            return  # the source checks again before it delays any run
        if found:
            raise RequestError("SHARD_REFUSED", f"the move cannot start: {found}")

    def _source_of(self, namespaces: list[str]) -> int:
        by_shard = {home.shard_of(self._replica.state, name): name for name in namespaces}
        if len(by_shard) > 1:
            where = ", ".join(f"{name} is in shard {n}" for n, name in sorted(by_shard.items()))
            message = f"a move takes namespaces from one shard, but {where}; move them separately"
            raise RequestError("SHARD_REFUSED", message)
        return next(iter(by_shard))

    def _older_workers(self) -> dict[str, str]:
        """For each namespace that needs them, a queue that older workers have served."""
        state = self._replica.state
        return {
            namespace: queue
            for queue in sorted(old_worker_queues(state))
            for namespace in state.links.queue_jobs.get(queue, ())
        }

    def _refuse_if_older_workers(self, namespaces: Collection[str]) -> None:
        for namespace, queue in self._older_workers().items():
            if namespace in namespaces:
                raise RequestError(
                    "SHARD_REFUSED",
                    f"namespace {namespace} uses queue {queue}, which in the last 30 days had a "
                    "worker that serves only shard 0, as JavaScript workers do; once the queue "
                    "has none, move with --allow-older-workers",
                    detail={"namespace": namespace, "queue": queue},
                )

    async def _fence_pins(self) -> list[fence_ties.Pin]:
        found: list[fence_ties.Pin] = []
        async for part in TimeSlice(self._replica.clock).parts(
            fence_ties.pins(self._replica.state)
        ):
            found += filter(None, part)
        return found

    async def _refuse_if_fence_stays(self, namespaces: Collection[str]) -> None:
        for namespace, resource, is_movable in await self._fence_pins():
            if namespace in namespaces and not is_movable:
                raise RequestError(
                    "SHARD_REFUSED",
                    f"namespace {namespace} uses the fence {resource}, which stays in shard 0; "
                    f"use a name that begins with {namespace}/, then move with --force or wait "
                    "until the old fence expires",
                    detail={"namespace": namespace, "fence": resource},
                )

    async def list_moves(
        self, request: shard_pb2.ListMovesRequest, context: CallContext
    ) -> shard_pb2.ListMovesResponse:
        await self._fresh(context)
        history = self._replica.state.moves.history
        moves = [self._find(request.id)] if request.id else [*reversed(history.values())]
        messages = [await self._described(move) for move in moves]
        return shard_pb2.ListMovesResponse(moves=_fitting(messages))

    async def abort(
        self, request: shard_pb2.AbortMoveRequest, context: CallContext
    ) -> shard_pb2.AbortMoveResponse:
        await self._fresh(context)
        move = self._find(request.id)
        if move.state is MoveState.RUNNING:
            aborting = AbortDeparture(move.epoch, "aborted by request", by_request=True)
            for command in announcement(move), aborting:  # the source may not know of it yet
                await self._peers.execute(move.source, command, timeout_s=_timeout_s(context))
        return shard_pb2.AbortMoveResponse(move=await self._described(self._find(request.id)))

    async def plan_balance(
        self, request: shard_pb2.PlanBalanceRequest, context: CallContext
    ) -> shard_pb2.PlanBalanceResponse:
        emptied = _emptied(request)
        await self._fresh(context)
        state = self._replica.state
        for shard in emptied:
            if (refused := home.target_refusal(state, shard)) is not None:
                raise status.of_rejected(refused)
        if state.moves.unfinished() is not None and (refused := exclusive.refusal(state)):
            raise status.of_rejected(refused)
        shards = [shard.id for shard in state.sharding.active()]
        if len(shards) == 1:
            return shard_pb2.PlanBalanceResponse()
        for shard in emptied:
            await self._complete_placements(shard, list(state.sharding.directory), context)
        found = await asyncio.gather(
            *(
                self._peers.call(n, survey.GROUPS, n in emptied, timeout_s=context.timeout_s())
                for n in shards
            )
        )
        groups = dict(zip(shards, found, strict=True))
        pinned = set() if request.allow_older_workers else set(self._older_workers())
        pinned.update(pin.namespace for pin in await self._fence_pins())
        pinned.add(ADMIN_NAMESPACE)
        groups[HOME] = [
            replace(group, is_pinned=not pinned.isdisjoint(group.ties)) for group in groups[HOME]
        ]
        moves = [_planned(*each) for each in balance.plan(groups, emptied)]
        return shard_pb2.PlanBalanceResponse(moves=_fitting(moves))

    async def _fresh(self, context: CallContext) -> None:
        await self._replica.engine.read_barrier(timeout=context.timeout_s())

    def _find(self, epoch: int) -> Move:
        move = self._replica.state.moves.history.get(epoch)
        if move is None:
            raise admission.refuse_field("id", epoch, "a recent move; see tocsin shard moves")
        return move

    async def _described(self, move: Move) -> shard_pb2.Move:
        """Converts a move, adding the source's progress if it is still running."""
        message = _message(move)
        if message.state == shard_pb2.MOVE_STATE_RUNNING:
            try:
                message.detail = await self._peers.call(
                    move.source, survey.PROGRESS, move.epoch, timeout_s=PROGRESS_TIMEOUT_S
                )
            except RequestError as error:
                message.detail = error.message
        return message


def _namespaces(request: shard_pb2.MoveNamespacesRequest) -> list[str]:
    if not 0 < (count := len(request.namespaces)) <= NAMESPACES_MAX:
        raise admission.refuse_field("namespaces", count, f"1 to {NAMESPACES_MAX} namespaces")
    faults = Violations()
    for at, name in enumerate(request.namespaces):
        if not admission.NAME_PART.fullmatch(name):
            faults.expected(f"namespaces[{at}]", name, QUEUE_ALLOWED)
    faults.refuse_if_any()
    return sorted(set(request.namespaces))


def _emptied(request: shard_pb2.PlanBalanceRequest) -> list[int]:
    if len(request.empty_shards) >= SHARDS_MAX:
        count = len(request.empty_shards)
        raise admission.refuse_field("empty_shards", count, f"fewer than {SHARDS_MAX} shards")
    if HOME in request.empty_shards:
        raise admission.refuse_field("empty_shards", HOME, "shards other than home")
    return sorted(set(request.empty_shards))


def _timeout_s(context: CallContext) -> float:
    return min(context.timeout_s(), CALL_TIMEOUT_S)


def _fitting(moves: list[shard_pb2.Move]) -> Iterator[shard_pb2.Move]:
    size_bytes = 0
    for move in moves:
        if (size_bytes := size_bytes + move.ByteSize()) > RESPONSE_BYTES_MAX:
            return
        yield move


def _planned(group: Group, source: int, target: int) -> shard_pb2.Move:
    return shard_pb2.Move(
        namespaces=sorted(group.ties),
        source=source,
        target=target,
        state=shard_pb2.MOVE_STATE_PLANNED,
        ties={name: why for name, why in group.ties.items() if why},
        job_count=group.job_count,
    )


def _message(move: Move) -> shard_pb2.Move:
    message = shard_pb2.Move(
        id=move.epoch,
        namespaces=move.namespaces,
        source=move.source,
        target=move.target,
        state=_STATES[move.state],
        detail=move.message,
        ties=dict(move.ties),
        job_count=move.job_count,
    )
    put_time(message.start_time, move.start_time_ms)
    if move.end_time_ms is not None:
        put_time(message.end_time, move.end_time_ms)
    elif move.state is MoveState.MOVED:
        message.state = shard_pb2.MOVE_STATE_RUNNING  # so that DONE means the next can start
    return message
