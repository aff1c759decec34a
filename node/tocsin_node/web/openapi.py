"""Derives the HTTP API's methods and its OpenAPI document from the proto descriptors."""

import ast
import functools
import importlib
import importlib.metadata
import importlib.resources
import itertools
import pkgutil
import re
from collections.abc import Iterator
from typing import Any

import msgspec
from google.protobuf.descriptor import Descriptor, FieldDescriptor, MethodDescriptor
from google.protobuf.message_factory import GetMessageClass

import tocsin.v1
from tocsin._specs.job_documents import FILE_KEYS, with_keys
from tocsin._specs.job_fields import FIELDS
from tocsin_node.web import events, logs

REQUEST_ID_HEADER = "Tocsin-Request-Id"
BASE64 = re.compile(r"[A-Za-z0-9+/_\r\n-]*+[=\r\n]*")

Json = dict[str, Any]

_STRING = {"type": "string"}
_SCALARS: dict[int, Json] = {
    FieldDescriptor.CPPTYPE_BOOL: {"type": "boolean"},
    FieldDescriptor.CPPTYPE_STRING: _STRING,
    FieldDescriptor.CPPTYPE_FLOAT: {"type": "number", "format": "float"},
    FieldDescriptor.CPPTYPE_DOUBLE: {"type": "number", "format": "double"},
    FieldDescriptor.CPPTYPE_INT32: {"type": "integer", "format": "int32"},
    FieldDescriptor.CPPTYPE_UINT32: {"type": "integer", "minimum": 0, "maximum": 2**32 - 1},
    FieldDescriptor.CPPTYPE_INT64: _STRING | {"format": "int64", "pattern": "^-?[0-9]{1,19}$"},
    FieldDescriptor.CPPTYPE_UINT64: _STRING | {"format": "uint64", "pattern": "^[0-9]{1,20}$"},
}
_WELL_KNOWN: dict[str, Json] = {
    "google.protobuf.Timestamp": _STRING | {"format": "date-time"},
    "google.protobuf.Duration": _STRING | {"pattern": r"^-?[0-9]{1,12}(\.[0-9]{1,9})?s$"},
    "google.protobuf.Any": {"type": "object", "properties": {"@type": _STRING}},
}
_DURATION = _STRING | {"pattern": r"^-?([0-9]{1,12}(\.[0-9]{1,9})?(ms|[smhdw]))+$"}
_JOB_FILE = {"$ref": "#/components/schemas/JobFile"}
_ERROR = {
    "type": "object",
    "required": ["reason", "message"],
    "properties": {
        **dict.fromkeys(("reason", "message", "field", "hint"), _STRING),
        "metadata": {"type": "object", "additionalProperties": _STRING},
        "violations": {
            "type": "array",
            "items": {"type": "object", "properties": {"field": _STRING, "message": _STRING}},
        },
    },
}
_FAILURE = {
    "description": "The request failed. Programs should test `reason`, which is stable.",
    "content": {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}},
}


def methods() -> dict[str, MethodDescriptor]:
    """The unary methods and the resumable watches, by path."""
    return {
        f"/v1/{service.name}/{method.name}": method
        for module in pkgutil.iter_modules(tocsin.v1.__path__, "tocsin.v1.")
        if module.name.endswith("_pb2")
        for service in importlib.import_module(module.name).DESCRIPTOR.services_by_name.values()
        for method in service.methods
        if not method.client_streaming
        and (not method.server_streaming or "from_revision" in method.input_type.fields_by_name)
    }


def is_list(message: Descriptor, field: FieldDescriptor) -> bool:
    # Neither `label` nor `is_repeated` exists in every supported release of protobuf.
    return hasattr(getattr(GetMessageClass(message)(), field.name), "extend")


def is_map(message: Descriptor) -> bool:
    return bool(message.GetOptions().map_entry)


@functools.cache
def document() -> Json:
    schemas = {"Error": {"type": "object", "required": ["error"], "properties": {"error": _ERROR}}}
    paths = {path: {"post": _operation(method, schemas)} for path, method in methods().items()}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Tocsin",
            "version": importlib.metadata.version("tocsin"),
            "description": "The gRPC API in proto JSON. A missing `requestId` is generated, and "
            f"returned in the header `{REQUEST_ID_HEADER}`. In a request, a `JobFile` can take "
            "the place of a `Job`.",
        },
        "security": [{"token": []}],
        "paths": paths | {logs.PATH: {"get": _read_log()}},
        "components": {
            "schemas": schemas | {"JobFile": _job_file()},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation(method: MethodDescriptor, schemas: Json) -> Json:
    service = method.containing_service.name
    request = {"application/json": {"schema": _body(method.input_type, schemas)}}
    media_type = events.MEDIA_TYPE if method.server_streaming else "application/json"
    success = {
        "description": "The data of each event." if method.server_streaming else "Success.",
        "content": {media_type: {"schema": _message(method.output_type, schemas)}},
    }
    return {
        "operationId": method.name,
        "tags": [service],
        **_described(f"{service}Stub.{method.name}"),
        **({"x-stream": True} if method.server_streaming else {}),
        **({"security": []} if method.name == "SignIn" else {}),
        "requestBody": {"required": True, "content": request},
        "responses": {"200": success, "default": _FAILURE},
    }


def _body(request: Descriptor, schemas: Json) -> Json:
    """A request for one job can also have a job file's keys beside its own fields."""
    nested = _message(request, schemas)
    own = schemas[request.name]["properties"]
    if _JOB_FILE not in own.get("job", {}).get("anyOf", ()):
        return nested
    flat = schemas[f"Flat{request.name}"] = _job_file()
    flat["properties"] |= {key: schema for key, schema in own.items() if key != "job"}
    return {"anyOf": [nested, {"$ref": f"#/components/schemas/Flat{request.name}"}]}


def _job_file() -> Json:
    texts = {key: text for key, (_, text) in FILE_KEYS.items()}
    texts |= {field.key: with_keys(field.help) for field in FIELDS}
    texts |= {"payload": "The handler's input, as text.", "at": "Run once, at this time."}
    keys = {key: {"description": text} for key, text in texts.items()}
    return {
        "type": "object",
        "description": "A job with the keys of a job file.",
        "required": ["job"],
        "properties": keys | {"job": keys["job"] | _STRING},
    }


def _read_log() -> Json:
    query = msgspec.json.schema(logs.Query)["$defs"]["Query"]
    content = {kind: {"schema": _STRING} for kind in ("text/plain", events.MEDIA_TYPE)}
    return {
        "operationId": "ReadLog",
        "tags": ["LogService"],
        "description": "Reads or follows the log of an attempt.",
        "parameters": [
            {"name": name, "in": "query", "required": name in query["required"], "schema": schema}
            for name, schema in query["properties"].items()
        ],
        "responses": {"200": {"description": "The log.", "content": content}, "default": _FAILURE},
    }


def _message(message: Descriptor, schemas: Json) -> Json:
    """Adds a message to `schemas`, and returns a reference to it."""
    if message.full_name in _WELL_KNOWN:
        return _WELL_KNOWN[message.full_name]
    name = message.full_name.removeprefix("tocsin.v1.")
    if name not in schemas:
        schemas[name] = {"type": "object", **_described(name)}  # first, as it may contain itself
        schemas[name]["properties"] = {
            field.json_name: _field(message, field, schemas) | _described(f"{name}.{field.name}")
            for field in message.fields
        }
    return {"$ref": f"#/components/schemas/{name}"}


def _field(message: Descriptor, field: FieldDescriptor, schemas: Json) -> Json:
    inner = field.message_type
    if inner and is_map(inner):
        value = _field(inner, inner.fields_by_name["value"], schemas)
        return {"type": "object", "additionalProperties": value}
    if inner:
        item = _message(inner, schemas)
    elif field.enum_type:
        item = {"type": "string", "enum": [value.name for value in field.enum_type.values]}
    elif field.type == field.TYPE_BYTES:
        item = _STRING | {"format": "byte"}
    else:
        item = _SCALARS[field.cpp_type]
    if message.full_name.split(".")[2].endswith("Request"):
        item = _with_short_forms(field, item)
    return {"type": "array", "items": item} if is_list(message, field) else item


def _with_short_forms(field: FieldDescriptor, item: Json) -> Json:
    """Adds what `request_json` also reads. Messages that responses contain keep exact types."""
    if field.name == "args":
        return {"anyOf": [item, {"type": "object", "additionalProperties": True}]}
    if field.full_name.endswith(".ParamsEntry.value"):
        return {"anyOf": [item, {"type": "number"}, {"type": "boolean"}]}
    forms: dict[str, Json] = {"Job": {"anyOf": [item, _JOB_FILE]}, "Duration": _DURATION}
    return forms.get(field.message_type.name, item) if field.message_type else item


def _described(name: str) -> Json:
    text = _comments().get(name)
    return {"description": " ".join(text.split())} if text else {}


@functools.cache
def _comments() -> dict[str, str | None]:
    """The protos' comments by dotted name. Descriptors lack them, but the type stubs have them."""
    return {
        name: text
        for file in importlib.resources.files(tocsin.v1).iterdir()
        if file.name.endswith(".pyi")
        for name, text in _docstrings(ast.parse(file.read_bytes()).body)
    }


def _docstrings(body: list[ast.stmt], prefix: str = "") -> Iterator[tuple[str, str | None]]:
    for pair in itertools.pairwise([*body, None]):
        match pair:
            case (ast.ClassDef() | ast.FunctionDef()) as node, _:
                yield prefix + node.name, ast.get_docstring(node)
                yield from _docstrings(node.body, f"{prefix}{node.name}.")
            case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                yield prefix + name, text
