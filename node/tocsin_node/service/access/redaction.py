"""Removes payloads and output from responses, in namespaces where the caller is only a viewer."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from google.protobuf.message import Message

from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.core.model import is_derived_key, namespace_of
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.service.context import CallContext


def redact(response: Message, caller: Caller) -> None:
    """Hides payloads and output in a response, in place.

    Jobs and runs are found at any depth, so a new RPC that returns them needs no code here.
    """
    if not caller.has(Role.OPERATOR) and caller.scopes[Role.VIEWER] != caller.scopes[Role.OPERATOR]:
        _walk(response, caller)


def redact_for_handler(response: Message, caller: Caller) -> None:
    """A lease gives no right to read, although a trigger can return an earlier run."""
    _walk(response, caller, has_triggered=True)


async def redacted(
    responses: AsyncGenerator[Message], context: CallContext
) -> AsyncGenerator[Message]:
    async with aclosing(responses):
        async for response in responses:
            redact(response, context.caller)
            yield response


def _walk(message: object, caller: Caller, *, has_triggered: bool = False) -> None:
    if isinstance(message, job_pb2.Job):
        if not caller.has(Role.OPERATOR, namespace_of(message.name)):
            message.payload_hidden = bool(message.payload)
            message.ClearField("payload")
    elif isinstance(message, run_pb2.Run):
        if not caller.has(Role.OPERATOR, namespace_of(message.name)):
            _redact_run(message, knows_input=has_triggered and not message.kept)
    elif isinstance(message, Message):
        for field, value in message.ListFields():
            if field.message_type is not None:
                for item in [value] if isinstance(value, Message) else value:
                    _walk(item, caller, has_triggered=has_triggered)


def _redact_run(run: run_pb2.Run, *, knows_input: bool) -> None:
    if is_derived_key(run.idempotency_key) and not knows_input:
        run.ClearField("idempotency_key")  # It would confirm a guess of the trigger's input.
    run.ClearField("result")
    run.ClearField("params")
    run.ClearField("key")
    run.ClearField("payload")
    if run.HasField("event"):
        for event in (run.event, *run.event.events):
            event.ClearField("error_message")
            event.ClearField("output")
    if run.children.HasField("error"):
        run.children.error.ClearField("message")
    for attempt in run.attempts:
        if attempt.HasField("error"):
            attempt.error.ClearField("message")
        attempt.ClearField("details")
