"""Reads what a button or its dialog posts."""

import functools
import hashlib
from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec

from tocsin.errors import InvalidArgument
from tocsin_node.web import guards, openapi, request_json
from tocsin_node.web.pages.form_requests import FORM_BYTES_MAX
from tocsin_node.web.pages.view import View

SELECTED_MAX = 100  # more than a page of any list has
SELECTION_BYTES_MAX = 1024  # of the request that is copied for each selected row
HASH_LENGTH = 8  # added to the request id for each selected row

_Selected = Annotated[list[str], msgspec.Meta(max_length=SELECTED_MAX)]
_RequestId = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9_-]{1,40}\Z")]

_methods = functools.cache(openapi.methods)


class _Posted(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    rpc: str
    body: dict[str, Any]
    request_id: _RequestId
    selected: _Selected = []
    options: dict[str, str] | None = None
    digest: str = ""


@dataclass(frozen=True, slots=True)
class Asked:
    """A button's request.

    Attributes:
        request: the message of `rpc`. With `selected`, it names nothing itself.
        selected: the names of the rows, if the button is for a list's selection.
        options: the dialog's fields.
        is_first: no dialog is open yet.
        digest: that of the plan which the user has confirmed; "" until then.
    """

    rpc: str
    request: Any
    request_id: str
    selected: list[str]
    options: dict[str, str]
    is_first: bool
    digest: str

    @property
    def is_confirmed(self) -> bool:
        return bool(self.digest)

    @property
    def accepts_changes(self) -> bool:
        """A busy job's plan can change faster than anybody reads, so the user may waive it."""
        return "acceptChanges" in self.options

    def copy(self, **changes: object) -> Any:
        """The request with some other fields."""
        fields = {field.name: value for field, value in self.request.ListFields()}
        return type(self.request)(**fields | changes)

    def request_id_of(self, name: str) -> str:
        """A row keeps its id when the selection's other rows change."""
        if not self.selected:
            return self.request_id
        return self.request_id + hashlib.sha256(name.encode()).hexdigest()[:HASH_LENGTH]


async def read(view: View, rpcs: Collection[str]) -> Asked:
    """Raises InvalidArgument."""
    body = await guards.read_body(view.request, FORM_BYTES_MAX)
    return await view.compute(_parsed, body, rpcs)


def _parsed(body: bytes, rpcs: Collection[str]) -> Asked:
    try:
        posted = msgspec.convert(guards.object_of(body), _Posted)
    except msgspec.ValidationError as error:
        raise InvalidArgument(str(error)[: request_json.ERROR_LENGTH_MAX]) from None
    if posted.rpc not in rpcs:
        raise InvalidArgument("rpc: no button makes this call")
    request = request_json.parse(posted.body, _methods()[f"/v1/{posted.rpc}"].input_type)
    if posted.selected and request.ByteSize() > SELECTION_BYTES_MAX:
        raise InvalidArgument(f"body: at most {SELECTION_BYTES_MAX} bytes for a selection")
    return Asked(
        rpc=posted.rpc,
        request=request,
        request_id=posted.request_id,
        selected=list(dict.fromkeys(posted.selected)),
        options=posted.options or {},
        is_first=posted.options is None,
        digest=posted.digest,
    )
