"""Bounds the calls that a node handles at once. Waiting calls are served round-robin by principal.

A call waits on the node that handles it, and only after its permission was checked. So a caller
cannot use up the waiting places of a namespace in which it has no role. Each message of a trigger
stream counts as a call. Other streams do not wait here, so workers' heartbeats and reports never
do.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from google.protobuf.message import Message

from tocsin_node.core import shares
from tocsin_node.replica import Replica
from tocsin_node.runtime.turns import Turns
from tocsin_node.service.access.caller import ANONYMOUS
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.service.node_limit import NodeLimit, holder
from tocsin_node.service.routing import UnaryHandler
from tocsin_node.service.status import expired

RUNNING_MAX = 256
RUNNING_EACH_MAX = 64  # most calls of one principal that are handled at once
QUEUED_MAX = 10_000
# To bound memory, a waiting request counts as one extra call for each this many bytes of its size.
UNIT_BYTES = 16 * 1024
# A waiting call is rejected up to this long before its deadline, as it could not finish in time.
MARGIN_S = 0.25

# ClusterService calls skip the queue: clients use them to tell a slow leader from a lost one, and
# operators to repair the cluster. Uploads wait for a web process, under a limit of their own.
_NEVER_QUEUED = "ClusterService/", "LogService/AppendLogs"


class CallQueue:
    """The running and waiting calls of one node."""

    def __init__(self, replica: Replica) -> None:
        self._turns = Turns(RUNNING_MAX, RUNNING_EACH_MAX)
        self._queued = NodeLimit(replica, shares.QUEUED_REQUESTS, QUEUED_MAX)

    def wrap(self, method: Method, handler: UnaryHandler) -> UnaryHandler:
        # Calls without a token (sign-ins) skip the queue too. They may wait for an identity
        # provider, and must not keep other calls waiting meanwhile.
        if method.name.startswith(_NEVER_QUEUED) or method.permission.public:
            return handler

        async def queued(request: Message, context: CallContext) -> Message:
            namespace = context.namespace
            if context.caller is ANONYMOUS:
                namespace = next(iter(method.permission.namespaces(request)), "")
            async with self.turn(request, context, namespace):
                return await handler(request, context)

        return queued

    @contextlib.asynccontextmanager
    async def turn(
        self, request: Message, context: CallContext, namespace: str
    ) -> AsyncIterator[None]:
        """Waits until the call may run, and counts it as running until the `async with` ends.

        Args:
            namespace: a namespace that the request names and the caller has a role in, or "".

        Raises:
            RequestError: too many calls are waiting, or this call's deadline is near.
        """
        caller = context.caller
        # Without authentication all callers are the same, so namespaces take turns instead.
        taker = namespace if caller is ANONYMOUS else caller.party
        if not self._turns.try_acquire(taker):
            with self._queued.hold(holder(caller, namespace), 1 + request.ByteSize() // UNIT_BYTES):
                await self._wait(taker, context.timeout_s())
        try:
            yield
        finally:
            self._turns.release(taker)

    async def _wait(self, taker: str, left_s: float) -> None:
        try:
            async with asyncio.timeout(left_s - min(MARGIN_S, left_s / 4)):
                await self._turns.acquire(taker)
        except TimeoutError:
            raise expired("its deadline came while it waited behind other calls") from None
