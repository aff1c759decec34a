"""What this process believes about the owners of namespaces. All of it is a hint."""

import contextlib
from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

from tocsin.v1 import shard_pb2
from tocsin_node.admission import NAME_PART, RequestError, refuse_field
from tocsin_node.core.sharding import HOME
from tocsin_node.replica import Replica
from tocsin_node.service.context import CallContext
from tocsin_node.shards.procedures import Peers
from tocsin_node.shards.routing import subjects
from tocsin_node.shards.routing.placing import FIND, LOCATE, PLACE, TIED_SHARD, Placing, Wish

NOTES_MAX = 10_000
HOPS_MAX = 3  # forwarding notes that are followed before home is asked
ASK_HOME_S = 1.0
LOOKUP_MAX = 1_000  # namespaces of one GetDirectory call


class _Note(NamedTuple):
    """What another shard has reported. It counts while the replicated hint stays as it was."""

    shard: int | None
    replicated: int | None
    hops: int


class Directory:
    def __init__(self, replica: Replica, peers: Peers, placing: Placing) -> None:
        self._placing = placing
        self._replica = replica
        self._peers = peers
        self._notes: OrderedDict[str, _Note] = OrderedDict()

    def hint(self, namespace: str) -> int | None:
        """The shard that probably owns a namespace; None if no placement is known."""
        sharding, note = self._replica.state.sharding, self._note(namespace)
        if sharding.shard_id != HOME and sharding.owns(namespace):
            return sharding.shard_id
        shard = sharding.hint(namespace) if note is None or note.shard is None else note.shard
        return None if shard is None or sharding.shard(shard) is None else shard

    async def owner(self, namespace: str, timeout_s: float) -> int:
        """The shard to ask next. Home is asked only if the hints have led nowhere."""
        note = self._note(namespace)
        if note is not None and note.hops >= HOPS_MAX:
            self._remember(namespace, note.shard, 0)
            with contextlib.suppress(RequestError):  # without home, the hints are tried again
                timeout_s = min(timeout_s / 2, ASK_HOME_S)
                found = await self._peers.call(HOME, LOCATE, [namespace], timeout_s=timeout_s)
                self._remember(namespace, found.get(namespace), 0)
        return self.hint(namespace) or HOME

    async def place(self, wishes: Sequence[Wish], timeout_s: float) -> None:
        placed = await self._peers.call(HOME, PLACE, list(wishes), timeout_s=timeout_s)
        for namespace, shard in placed.items():
            self._remember(namespace, shard, 0)

    async def tied_shard(self, wish: Wish, timeout_s: float) -> int:
        """The shard that a new namespace would be tied to, or else home. Nothing is placed."""
        return await self._peers.call(HOME, TIED_SHARD, wish, timeout_s=timeout_s)

    def correct(self, error: RequestError) -> None:
        """Learns from WRONG_SHARD."""
        if error.reason != "WRONG_SHARD" or not (namespace := error.detail.get("namespace")):
            return
        named, note = error.detail.get("shard", ""), self._note(namespace)
        shard = int(named) if named.isdecimal() else None
        if shard is None:  # the placement may be unfinished, and home then completes it
            self._remember(namespace, self.hint(namespace), HOPS_MAX)
        elif shard != self.hint(namespace):
            self._remember(namespace, shard, 1 if note is None else note.hops + 1)

    async def get(
        self, request: shard_pb2.GetDirectoryRequest, context: CallContext
    ) -> shard_pb2.GetDirectoryResponse:
        if len(request.namespaces) > LOOKUP_MAX:
            count = f"{len(request.namespaces)} namespaces"
            raise refuse_field("namespaces", count, f"at most {LOOKUP_MAX}")
        state, response = self._replica.state, shard_pb2.GetDirectoryResponse()
        for shard in state.sharding.active():
            response.shards.add(
                id=shard.id,
                port_offset=shard.port_offset,
                state=shard_pb2.SHARD_STATE_ACTIVE,
                api_addresses=self._peers.addresses(shard.id),
            )
        unknown = []
        for namespace in filter(NAME_PART.fullmatch, request.namespaces):
            if not subjects.may_locate(state, context.caller, namespace):
                continue
            if (owner := self.hint(namespace)) is None:
                unknown.append(namespace)
            else:
                response.owners[namespace] = owner
        if self._replica.config.shard_id == HOME:
            response.owners.update(await self._placing.find(unknown))
        elif unknown:
            with contextlib.suppress(RequestError):
                timeout_s = min(context.timeout_s() / 2, ASK_HOME_S)
                found = await self._peers.call(HOME, FIND, unknown, timeout_s=timeout_s)
                response.owners.update(found)
        return response

    def _note(self, namespace: str) -> _Note | None:
        note = self._notes.get(namespace)
        if note is not None and note.replicated != self._replica.state.sharding.hint(namespace):
            del self._notes[namespace]
            return None
        return note

    def _remember(self, namespace: str, shard: int | None, hops: int) -> None:
        self._notes[namespace] = _Note(shard, self._replica.state.sharding.hint(namespace), hops)
        if len(self._notes) > NOTES_MAX:
            self._notes.popitem(last=False)
