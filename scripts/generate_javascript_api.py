"""Prints the messages and methods that the JavaScript worker uses, in the JSON form of protobuf.js.

A bundler copies JSON that a module requires, but no .proto files. `make proto` runs this.
"""

import json
import re
from collections.abc import Iterable
from typing import Any

from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor
from google.protobuf.descriptor_pb2 import FieldDescriptorProto
from google.rpc import error_details_pb2, status_pb2

from tocsin.v1 import log_pb2, run_pb2, worker_pb2

_WORKERS = worker_pb2.DESCRIPTOR.services_by_name["WorkerService"].methods_by_name
_LOGS = log_pb2.DESCRIPTOR.services_by_name["LogService"].methods_by_name
_RUNS = run_pb2.DESCRIPTOR.services_by_name["RunService"].methods_by_name
METHODS = _WORKERS["Session"], _LOGS["AppendLogs"], _LOGS["LocateLog"], _RUNS["GetUpstream"]
ERROR_DETAILS = (
    status_pb2.Status.DESCRIPTOR,
    error_details_pb2.RetryInfo.DESCRIPTOR,
    error_details_pb2.ErrorInfo.DESCRIPTOR,
)

Json = dict[str, Any]


def describe() -> Json:
    root: Json = {}
    for method in METHODS:
        service = _entry(root, method.containing_service.full_name)
        service.setdefault("methods", {})[method.name] = {
            "requestType": f".{method.input_type.full_name}",
            "requestStream": method.client_streaming,
            "responseType": f".{method.output_type.full_name}",
            "responseStream": method.server_streaming,
        }
        _add_messages(root, [method.input_type, method.output_type])
    _add_messages(root, ERROR_DETAILS)
    return root


def _entry(root: Json, full_name: str) -> Json:
    entry = root
    for name in full_name.split("."):
        entry = entry.setdefault("nested", {}).setdefault(name, {})
    return entry


def _add_messages(root: Json, messages: Iterable[Any]) -> None:
    for message in messages:
        entry = _entry(root, message.full_name)
        if "fields" in entry:
            continue
        entry["fields"] = fields = {}
        for oneof in message.oneofs:
            members = [field.name for field in oneof.fields]
            entry.setdefault("oneofs", {})[oneof.name] = {"oneof": members}
        for field in message.fields:
            fields[field.name] = _field(root, field)


def _field(root: Json, field: FieldDescriptor) -> Json:
    message = field.message_type
    if message is not None and message.GetOptions().map_entry:
        key, value = message.fields
        return {"keyType": _type(root, key), "type": _type(root, value), "id": field.number}
    rule = {"rule": "repeated"} if field.is_repeated else {}
    return {**rule, "type": _type(root, field), "id": field.number}


def _type(root: Json, field: FieldDescriptor) -> str:
    """Names a field's type, and adds its definition."""
    message: Descriptor | None = field.message_type
    enum: EnumDescriptor | None = field.enum_type
    if message is not None:
        _add_messages(root, [message])
        return f".{message.full_name}"
    if enum is not None:
        _entry(root, enum.full_name)["values"] = {each.name: each.number for each in enum.values}
        return f".{enum.full_name}"
    name: str = FieldDescriptorProto.Type.Name(field.type)  # type: ignore[arg-type]
    return name.removeprefix("TYPE_").lower()


def render(root: Json) -> str:
    """Puts each field on one line."""
    innermost_object = r"\{[^{}]*\}"
    return re.sub(innermost_object, lambda m: " ".join(m[0].split()), json.dumps(root, indent=2))


if __name__ == "__main__":
    print(render(describe()))
