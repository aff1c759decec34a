"""Finds the record of a batch that was first sent before the cluster had shards."""

from tocsin_node.admission import RequestError
from tocsin_node.admission.fields import REQUEST_ID
from tocsin_node.core.result import Reason
from tocsin_node.core.store.state import State
from tocsin_node.service.access.caller import ANONYMOUS
from tocsin_node.service.context import CallContext

PARTS_MAX = 70  # more than the largest ApplyJobs call has


def scope_of(context: CallContext) -> str:
    return "" if context.caller is ANONYMOUS else f"@{context.caller.party}"


def is_recorded(state: State, scope: str, request_id: str) -> bool:
    """Whether the id is stored as that of a whole batch. The batch may have had other items."""
    ids = [request_id, *(f"{request_id}.0.{number}" for number in range(PARTS_MAX))]
    return any(each in state.requests or f"{scope}/{each}" in state.requests for each in ids)


def refuse_part(state: State, request_id: str, context: CallContext) -> None:
    """Raises RequestError if the sender of a part must first compare the whole batch."""
    if REQUEST_ID.fullmatch(request_id) and is_recorded(state, scope_of(context), request_id):
        message = f"request id {request_id} may have been used for the whole batch"
        raise RequestError(Reason.REQUEST_ID_REUSED, message)
