"""Keeps a shard from answering about a namespace that it does not own.

`apply` rejects such writes. A read sees the state over many entries, so it is checked before and
after: its answer counts only if the namespace was owned, in one epoch, all that time.
"""

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import Any

from google.protobuf.message import Message

from tocsin_node.admission import RequestError
from tocsin_node.core.rules.sharding import ownership
from tocsin_node.replica import Refused, Replica
from tocsin_node.service import status
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Effect, Method
from tocsin_node.service.routing import UnaryHandler
from tocsin_node.shards.routing import errors, subjects, whole_batches

_Epochs = dict[str, int]


class OwnershipChecks:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def wrap(self, method: Method, handler: UnaryHandler) -> UnaryHandler:
        async def checked(request: Any, context: CallContext) -> Message:
            state, only_validates = self._replica.state, getattr(request, "validate_only", False)
            named = subjects.namespaces(state, method, request)
            if only_validates and hasattr(request, "job"):
                # The first job of a new namespace is validated by the shard that it is tied to.
                named = [each for each in named if state.sharding.hint(each) is not None]
            epochs = self._begin(named, context)
            if context.is_part:
                whole_batches.refuse_part(state, getattr(request, "request_id", ""), context)
            is_read = method.effect is Effect.READ or only_validates
            try:
                response = await handler(request, context)
            except (RequestError, Refused) as error:
                if getattr(error, "reason", "") not in ("OUTCOME_UNKNOWN", "PERMISSION_DENIED"):
                    self._confirm(epochs, context)
                raise
            except LookupError:  # a move may have deleted a record while the handler paused
                if is_read:
                    self._confirm(epochs, context)
                raise
            if is_read:
                self._confirm(epochs, context)
            return response

        return checked

    async def stream(
        self, named: list[str], frames: AsyncGenerator[Message], context: CallContext
    ) -> AsyncGenerator[Message]:
        """Passes on only frames from before a seal, whose revisions the next owner continues."""
        async with aclosing(frames):
            epochs = self._begin(named, context)
            try:
                async for frame in frames:
                    self._confirm(epochs, context)
                    yield frame
            except RequestError, LookupError:
                self._confirm(epochs, context)
                raise

    def _begin(self, namespaces: Iterable[str], context: CallContext) -> _Epochs:
        state, shard_id = self._replica.state, self._replica.config.shard_id
        epochs: _Epochs = {}
        for namespace in namespaces:
            if state.sharding.shard_id != shard_id:  # an empty state would pass for home's
                raise errors.unavailable(shard_id, "this process has not caught up yet")
            if (rejected := ownership.refusal(state, namespace)) is not None:
                if subjects.may_locate(state, context.caller, namespace):
                    raise status.of_rejected(rejected)
                message = f"this shard does not serve namespace {namespace}"
                raise RequestError("WRONG_SHARD", message, detail={"namespace": namespace})
            record = state.sharding.ownership.get(namespace)
            epochs[namespace] = 0 if record is None else record.epoch
        return epochs

    def _confirm(self, epochs: _Epochs, context: CallContext) -> None:
        for namespace, epoch in self._begin(epochs, context).items():
            if epoch != epochs[namespace]:
                raise errors.moved(namespace)
