"""Changes queues on a sharded cluster, and chooses the anchors of limited ones.

Home stores every queue's settings, and `copies` sends them to the other shards. The rules are in
core/rules/sharding/anchors.py.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from typing import Any, cast

import msgspec
from google.protobuf.message import Message

from tocsin.v1 import queue_pb2
from tocsin_node.admission import RequestError
from tocsin_node.core.command import CloseQueue, OpenQueue
from tocsin_node.core.model import namespace_of
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.sharding import anchors, fence_ties
from tocsin_node.core.sharding import HOME, Phase
from tocsin_node.group import RaftGroup
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Refused, Replica
from tocsin_node.service import status
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import METHODS, PATH_PREFIX, Method
from tocsin_node.shards.copies.wiring import Copies
from tocsin_node.shards.procedures import Peers, Procedure, Procedures
from tocsin_node.shards.routing.routing import Routing

WAIT_S_MAX = 5.0  # for the other shards, in each step
RECHECK_MS = 2_000
NAMED_MAX = 5  # most namespaces named in an error message

_GET_QUEUE = METHODS[f"{PATH_PREFIX}QueueService/GetQueue"]
_RESPONSES: dict[str, type[Message]] = {
    "QueueService/UpdateQueue": queue_pb2.UpdateQueueResponse,
    "QueueService/PauseQueue": queue_pb2.PauseQueueResponse,
    "QueueService/ResumeQueue": queue_pb2.ResumeQueueResponse,
}


class Users(msgspec.Struct, frozen=True):
    """One shard's answer about a queue.

    Attributes:
        first: the first of the namespaces that use it.
        released_epoch: of the last move that took a namespace away from the shard.
        is_moving: a namespace is sealed or being received.
    """

    first: list[str]
    released_epoch: int
    is_moving: bool


class Claim(msgspec.Struct, frozen=True):
    """Asks home to let a namespace, and so its shard, use a limited queue."""

    queue: str
    namespace: str
    shard: int
    timeout_s: float


LIST_USERS = Procedure("queue users", str, Users)
CLAIM_QUEUE = Procedure("claim queue", Claim, bool)


class SharedQueues:
    """Implements `service.queues.Sharing`."""

    def __init__(
        self, group: RaftGroup, peers: Peers, procedures: Procedures, copies: Copies
    ) -> None:
        self._replica = group.replica
        self._peers = peers
        self._copies = copies
        self._turns = _Turns(group.replica)
        procedures.add(LIST_USERS, self._list_users)
        if group.replica.config.shard_id == HOME:
            procedures.add(CLAIM_QUEUE, self._serve_claim)
            group.leadership.add(self._turns)

    async def check_limit(self, queue: str, timeout_s: float) -> None:
        """Raises SHARDS_TIED if namespaces of two shards use a queue that has no limit yet."""
        if not anchors.is_limited(self._replica.state, queue):
            _require_one_shard(queue, await self._survey(queue, timeout_s))

    @contextlib.asynccontextmanager
    async def limiting(self, queue: str, timeout_s: float) -> AsyncIterator[None]:
        """Gives a queue an anchor, which is removed afterwards unless the queue has a limit."""
        async with self._turns.take(queue, timeout_s / 4):
            if not anchors.is_limited(self._replica.state, queue):
                await self._choose_anchor(queue, None, timeout_s / 2)
            yield

    async def confirm(self, queue: str, timeout_s: float) -> None:
        """Waits until the shards have applied a change, or raises SHARDS_BEHIND."""
        active = [shard.id for shard in self._replica.state.sharding.active()]
        wait_s = min(WAIT_S_MAX, timeout_s * 0.8)
        if missing := await self._copies.behind(*active, timeout_s=wait_s):
            names = ", ".join(map(str, missing))
            which = f"shards {names} have" if len(missing) > 1 else f"shard {names} has"
            raise RequestError(
                "SHARDS_BEHIND",
                f"the change to queue {queue} is stored, but {which} not applied it; it is applied "
                "as soon as possible: check tocsin shard list, then repeat the command to confirm",
                detail={"queue": queue, "shards": ",".join(map(str, missing))},
            )

    async def claim(self, jobs: Iterable[tuple[str, str]], timeout_s: float) -> None:
        """Asks for the limited queues that jobs need and that another shard, or none, may use.

        Home grants a queue that no other shard uses any more. Otherwise `apply` rejects the job.

        Args:
            jobs: the name and queue of each.
        """
        state, clock = self._replica.state, self._replica.clock
        wanted = {
            queue: namespace_of(job) for job, queue in jobs if queue in state.sharding.anchors
        }
        until_ms = clock.elapsed_ms() + min(WAIT_S_MAX, timeout_s / 2) * 1_000
        for queue, namespace in wanted.items():
            refused = anchors.use_refusal(state, namespace, queue)
            if refused is None or not state.sharding.owns(namespace):
                continue
            left_s = max(until_ms - clock.elapsed_ms(), 1) / 1_000
            claim = Claim(queue, namespace, state.sharding.shard_id, left_s * 0.9)
            try:
                await self._peers.call(HOME, CLAIM_QUEUE, claim, timeout_s=left_s)
            except RequestError as error:
                if error.reason == "SHARD_UNAVAILABLE" and refused.reason != Reason.SHARDS_TIED:
                    message = f"the limit of queue {queue} cannot be assigned: {error.message}"
                    raise RequestError(error.reason, message, detail=error.detail) from error

    async def _serve_claim(self, claim: Claim) -> bool:
        async with self._turns.take(claim.queue, claim.timeout_s):
            if anchors.is_limited(self._replica.state, claim.queue):
                anchor = self._replica.state.sharding.anchors[claim.queue].namespace
                if not anchor or fence_ties.located(self._replica.state, anchor) != claim.shard:
                    await self._choose_anchor(claim.queue, claim, claim.timeout_s)
            return not await self._copies.behind(claim.shard, timeout_s=claim.timeout_s)

    async def _choose_anchor(self, queue: str, claim: Claim | None, timeout_s: float) -> None:
        step_s = min(WAIT_S_MAX, timeout_s / 2)
        before = await self._survey(queue, step_s)
        _require_one_shard(queue, before, claim)  # a refusal need not close the queue
        closed_index = (await self._replica.execute(CloseQueue(queue), timeout=step_s)).value
        assert isinstance(closed_index, int)
        after = await self._survey_again(queue, before, step_s)
        _require_one_shard(queue, after, claim)
        users = [name for each in after.values() for name in each.first]
        anchor = min(users, default=claim.namespace if claim else "")
        await self._replica.execute(OpenQueue(queue, closed_index, anchor), timeout=step_s)
        if users:
            # Until its shard knows the anchor, it could stop using the queue and move away alone.
            await self._survey_again(queue, before, step_s)

    async def _survey_again(
        self, queue: str, before: dict[int, Users], timeout_s: float
    ) -> dict[int, Users]:
        """The users once every shard has home's anchor. Raises if a move may have hidden one."""
        if missing := await self._copies.behind(timeout_s=timeout_s):
            message = f"shard {missing[0]} is unavailable, and may use queue {queue}"
            raise RequestError("SHARD_UNAVAILABLE", message, detail={"shard": str(missing[0])})
        found = await self._survey(queue, timeout_s)
        if any(each.is_moving for each in found.values()) or _releases(before) != _releases(found):
            message = f"a namespace that may use queue {queue} is moving to another shard; retry"
            raise RequestError("NAMESPACE_MOVING", message, detail={"queue": queue})
        return found

    async def _survey(self, queue: str, timeout_s: float) -> dict[int, Users]:
        shards = [shard.id for shard in self._replica.state.sharding.active()]
        wait_s = min(WAIT_S_MAX, timeout_s)
        calls = (self._peers.call(each, LIST_USERS, queue, timeout_s=wait_s) for each in shards)
        found: dict[int, Users] = {}
        answers = await asyncio.gather(*calls, return_exceptions=True)
        for shard, answer in zip(shards, answers, strict=True):
            if isinstance(answer, BaseException):
                raise answer
            found[shard] = answer
        return found

    async def _list_users(self, queue: str) -> Users:
        await self._replica.engine.read_barrier(timeout=WAIT_S_MAX)
        state = self._replica.state
        records = state.sharding.ownership.values()
        return Users(
            sorted(anchors.users(state, [queue])[queue])[:NAMED_MAX],
            max((each.epoch for each in records if each.phase is Phase.RELEASED), default=0),
            any(each.phase in (Phase.SEALED, Phase.RECEIVING) for each in records),
        )


def add_totals(routing: Routing) -> None:
    """Gives the answers of changes to a queue the run counts of all shards."""

    async def change(method: Method, request: Any, context: CallContext) -> Message:
        answer = await routing.ask(HOME, method, request, context)
        response: Any = _RESPONSES[method.name].FromString(answer)
        queue, read = response.queue, routing.spanning.get(_GET_QUEUE.name)
        if read is not None and not getattr(request, "validate_only", False):
            with contextlib.suppress(RequestError):  # the change itself has succeeded
                asked = queue_pb2.GetQueueRequest(kind=queue.kind, name=queue.name)
                total = (await read(_GET_QUEUE, asked, context)).queue
                for count in (
                    "held_run_count",
                    "waiting_run_count",
                    "deferred_run_count",
                    "worker_count",
                ):
                    setattr(queue, count, getattr(total, count))
        return cast(Message, response)

    routing.spanning |= dict.fromkeys(_RESPONSES, change)


def _releases(survey: dict[int, Users]) -> dict[int, int]:
    return {shard: users.released_epoch for shard, users in survey.items()}


def _require_one_shard(queue: str, survey: dict[int, Users], claim: Claim | None = None) -> None:
    used = {shard: users.first for shard, users in survey.items() if users.first}
    if claim is not None:
        used.setdefault(claim.shard, [claim.namespace])
    if len(used) < 2:
        return
    target, *others = sorted(used, key=lambda shard: -len(used[shard]))
    where = "; ".join(f"{', '.join(names)} in shard {shard}" for shard, names in used.items())
    problem = f"a queue with a limit must be used in one shard, but {queue} is used by {where}"
    moved = [name for shard in others for name in used[shard]]
    raise status.of_rejected(fence_ties.tie_refusal(problem, " ".join(moved), target))


class _Turns(LeaderLoop):
    """Lets one call at a time work on a queue's anchor, and undoes what a failed one has left."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("opening queues")
        self._replica = replica
        self._taken: dict[str, asyncio.Event] = {}  # set when the turn ends

    @contextlib.asynccontextmanager
    async def take(self, queue: str, timeout_s: float) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(timeout_s):
                while queue in self._taken:
                    await self._taken[queue].wait()
        except TimeoutError:
            raise RequestError("OVERLOADED", f"queue {queue} is being changed; retry") from None
        self._taken[queue] = asyncio.Event()
        try:
            yield
        finally:
            self._taken.pop(queue).set()
            self._wake.set()

    async def _pass(self) -> None:
        state = self._replica.state
        for anchor in list(state.sharding.anchors.values()):
            is_left = anchor.closed_index or not anchors.is_limited(state, anchor.queue)
            if is_left and anchor.queue not in self._taken:
                async with self.take(anchor.queue, WAIT_S_MAX):
                    with contextlib.suppress(Refused):
                        await self._replica.execute(OpenQueue(anchor.queue, anchor.closed_index))
        # A command whose caller gave up may still be applied later.
        await self._wake.wait(RECHECK_MS if state.sharding.is_sharded else None)
