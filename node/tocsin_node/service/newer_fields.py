"""Keeps a node from forwarding a request to an older leader that would ignore part of it.

The Python client checks the cluster's command schema before it sends a request with newer fields.
Other clients might not, so the node checks too.
"""

from collections.abc import Callable

from google.protobuf.message import Message

from tocsin._newer_fields import newest_field
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.service import status

HoldRejection = Callable[[int], Rejected | None]  # `Replica.hold_rejection`


def refuse(request: Message, schema: int, held: HoldRejection = lambda schema: None) -> None:
    """Raises RequestError if the request sets a field that the cluster's schema lacks."""
    if (field := newest_field(request, schema)) is not None:
        message = f"a node is too old for the field {field.name}: upgrade all nodes"
        raise status.of_rejected(held(field.schema) or Rejected(Reason.SCHEMA_TOO_OLD, message))
