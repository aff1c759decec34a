"""Parses the body of an HTTP API call: proto JSON, in which a job may have a job file's keys."""

import json
import re
from typing import Any

from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.timestamp_pb2 import Timestamp

from tocsin import _convert
from tocsin._convert.common import wire_duration
from tocsin._input.tree import join, shown
from tocsin._specs import job_data
from tocsin._specs.job_documents import KEYS, BadDocuments
from tocsin.errors import InvalidArgument, NotAllowed
from tocsin.params import text_of
from tocsin.schedule import duration
from tocsin.types._event_groups import EVENT_GROUPS, event_kinds
from tocsin.v1 import job_pb2, queue_pb2, run_pb2
from tocsin_node.admission.jobs import SCHEDULES_MAX
from tocsin_node.core.model import DEFAULT_NAMESPACE, namespace_of
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.web import openapi

ERROR_LENGTH_MAX = 600
VIOLATIONS_MAX = 16
BATCH_MAX = 1_000  # jobs or triggers
# Up to this many schedules are parsed, so that a batch gets the node's error for that job alone.
SCHEDULES_PARSED_MAX = 100

# In gRPC, an absent flag is false, which is the harmful choice for these. JSON can tell the two
# apart, so an absent one gets the value that the command line sends.
_TRUE_IF_ABSENT = {
    queue_pb2.ResumeQueueRequest.DESCRIPTOR: ("require_reconciled",),
    job_pb2.PauseJobRequest.DESCRIPTOR: ("hold", "hold_triggers"),
    job_pb2.DeleteJobRequest.DESCRIPTOR: ("keep_archived_runs",),
    job_pb2.CountLossesRequest.DESCRIPTOR: ("keep_archived_runs",),
    job_pb2.TriggerJobRequest.DESCRIPTOR: ("default_shell",),
    job_pb2.TriggerJobLaterRequest.DESCRIPTOR: ("default_shell",),
    job_pb2.TriggerJobsRequest.Trigger.DESCRIPTOR: ("default_shell",),
}

_EVENT_KIND = run_pb2.EventKind.DESCRIPTOR
_JOB = job_pb2.Job.DESCRIPTOR
_APPLY = job_pb2.ApplyJobsRequest.DESCRIPTOR
_EDITS = job_pb2.CreateJobRequest.DESCRIPTOR, job_pb2.UpdateJobRequest.DESCRIPTOR, _APPLY
_FILE_KEYS = KEYS - {field.name for field in _JOB.fields}
_SCHEDULE_KEYS = ("cron", "every", "every_local", "at", "schedule", "schedules")
_OFFSET = re.compile(r"T[\d:.]+(Z|[-+]([01]?\d|2[0-3]):[0-5]?\d)\Z", re.IGNORECASE)
_SECONDS = re.compile(r"[^a-z]*s|[\d.]+e[-+]?\d+s")  # left to protobuf
# Proto JSON allows both base64 alphabets, but protobuf's parser decodes the URL-safe one.
_TO_URL_SAFE = str.maketrans("+/", "-_")


def has_file_jobs(document: dict[str, Any], kind: Descriptor) -> bool:
    """Whether `read` has work to do, which can take a second or more."""
    return bool(_file_jobs(_nested(document, kind), kind))


def read(document: dict[str, Any], kind: Descriptor, caller: Caller) -> tuple[Any, list[str]]:
    """Like `parse`, for a large body or one with a job file's keys. Also returns their warnings."""
    document, warnings = _nested(document, kind), list[str]()
    for name in document.keys() & kind.fields_by_name.keys() & {"jobs", "triggers"}:
        if isinstance(items := document[name], list) and len(items) > BATCH_MAX:
            raise _invalid(name, f"got {len(items)} {name}, expected at most {BATCH_MAX}")
    for path, keys in _jobs(document, kind).items():
        _check_job(keys, path, kind, caller)
    for path, keys in _file_jobs(document, kind).items():
        try:
            job = job_data.read(keys)
            job = job_data.in_namespace(job, _namespace_of(job.name, caller))
            message = json_format.MessageToDict(_convert.to_job(job))
        except BadDocuments as error:
            raise _refusal(error, path) from None
        except (json_format.Error, ValueError, OverflowError) as error:  # beyond protobuf's ranges
            raise _invalid(path, str(error)) from None
        keys.clear()
        keys.update(message)
        warnings += job.warnings
    return parse(document, kind), warnings


def _check_job(keys: dict[str, Any], path: str, kind: Descriptor, caller: Caller) -> None:
    """Makes the checks that need no parsing."""
    name = keys.get("job", keys.get("name"))
    if kind in _EDITS and name and isinstance(name, str):
        namespace = _namespace_of(name, caller)
        if not caller.has(Role.EDITOR, namespace):
            if kind is not _APPLY:
                raise denial(caller, Role.EDITOR, namespace)
            keys.clear()
            keys["name"] = name  # The node refuses this job alone. It has no handler to be stored.
    for key in _SCHEDULE_KEYS:
        if isinstance(items := keys.get(key), list) and len(items) > SCHEDULES_PARSED_MAX:
            problem = f"got {len(items)} schedules, allowed: at most {SCHEDULES_MAX}"
            raise _invalid(join(path, key), problem)


def _namespace_of(name: str, caller: Caller) -> str:
    return namespace_of(name) if "/" in name else caller.namespace or DEFAULT_NAMESPACE


def denial(caller: Caller, role: Role, scope: str = "") -> NotAllowed:
    error = caller.missing(role, scope)
    return NotAllowed(error.message, reason=error.reason, metadata=error.detail)


def _nested(document: dict[str, Any], kind: Descriptor) -> dict[str, Any]:
    """Moves a job's keys from beside the request's fields into its field `job`."""
    job = kind.fields_by_name.get("job")
    if job is None or job.message_type is not _JOB or not isinstance(document.get("job"), str):
        return document
    own = {name for field in kind.fields for name in (field.name, field.json_name)} - {"job"}
    keys = {key: value for key, value in document.items() if key not in own}
    return {key: document[key] for key in own & document.keys()} | {"job": keys}


def _file_jobs(document: dict[str, Any], kind: Descriptor) -> dict[str, dict[str, Any]]:
    """The jobs with the key `job`, which the message lacks, by path."""
    return {path: keys for path, keys in _jobs(document, kind).items() if "job" in keys}


def _jobs(document: dict[str, Any], kind: Descriptor) -> dict[str, dict[str, Any]]:
    found = {}
    for name in (field.name for field in kind.fields if field.message_type is _JOB):
        value = document.get(name)
        for index, item in enumerate(value if isinstance(value, list) else [value]):
            if isinstance(item, dict):
                found[name if item is value else join(name, index)] = item
    return found


def _refusal(error: BadDocuments, path: str) -> InvalidArgument:
    violations = [
        (f"{path}.{fault.path}".rstrip(".")[:ERROR_LENGTH_MAX], fault.message[:ERROR_LENGTH_MAX])
        for fault in error.faults[:VIOLATIONS_MAX]
    ]
    message = "; ".join(map(": ".join, violations))
    return InvalidArgument(
        message, reason="FIELD_INVALID", field=violations[0][0], violations=violations
    )


def parse(document: dict[str, Any], kind: Descriptor) -> Any:
    """Builds a request from proto JSON. Raises InvalidArgument."""
    try:
        return json_format.ParseDict(_message(document, kind, ""), GetMessageClass(kind)())
    except (json_format.ParseError, ValueError, TypeError, AttributeError, OverflowError) as error:
        message = " ".join(str(error)[:ERROR_LENGTH_MAX].split())
        raise InvalidArgument(message, reason="FIELD_INVALID") from None


def _message(document: object, kind: Descriptor, path: str) -> dict[str, Any]:
    if not isinstance(document, dict):  # The parser would take "" or [] for an empty object.
        raise _invalid(path, "expected an object")
    if kind is _JOB and (keys := document.keys() & _FILE_KEYS):
        advice = 'to use the keys of a job file, give the name as "job" instead of "name"'
        raise _invalid(join(path, min(keys)), advice)
    names = {name for field in kind.fields for name in (field.name, field.json_name)}
    for key, meant in ("name", "job"), ("job", "name"):
        if key in document and key not in names and meant in names:
            raise _invalid(join(path, key), f'unknown field; did you mean "{meant}"?')
    result = dict(document)
    for field in kind.fields:
        key = field.json_name if field.json_name in document else field.name
        if key != field.name and document.get(field.name, document[key]) != document[key]:
            raise _invalid(join(path, key), f"is repeated as {field.name}")
        if (value := document.get(key)) is None:
            if field.name in _TRUE_IF_ABSENT.get(kind, ()):
                result[key] = True
            continue
        name = join(path, field.json_name)
        if isinstance(value, list) and openapi.is_list(kind, field):
            items = _without_groups(value) if field.enum_type is _EVENT_KIND else value
            result[key] = [_value(item, field, name) for item in items]
        else:
            result[key] = _value(value, field, name)
    return result


def _without_groups(events: list[object]) -> list[object]:
    """Replaces each word such as `problems` by its events."""
    groups = [word for word in EVENT_GROUPS if word in events]
    grouped = [kind.lower() for kind in event_kinds(groups)]
    known = [*groups, *grouped, *(f"EVENT_KIND_{word.upper()}" for word in grouped)]
    return [*grouped, *(each for each in events if each not in known)]


def _value(value: object, field: FieldDescriptor, path: str) -> object:
    """Rewrites a job file's form of a value, and rejects what the parser would misread."""
    inner = field.message_type
    if field.type == field.TYPE_BYTES:
        if not (isinstance(value, str) and openapi.BASE64.fullmatch(value)):
            raise _invalid(path, "expected base64")
        return value.translate(_TO_URL_SAFE)
    if field.type == field.TYPE_STRING and not isinstance(value, str):
        if field.name != "args" or not isinstance(value, dict):
            raise _invalid(path, "expected a string")
        return json.dumps(value, ensure_ascii=False)
    if field.enum_type and isinstance(value, str) and value.islower():
        return _enum_name(value, field.enum_type, path)
    if inner and inner.file.package == _JOB.file.package and not openapi.is_map(inner):
        return _message(value, inner, path)
    if inner and inner.name == "Timestamp":
        _check_time(value, path)
    elif inner:
        try:
            if field.name == "params" and isinstance(value, dict):
                return {name: text_of(item) for name, item in value.items()}
            if inner.name == "Duration" and not _SECONDS.fullmatch(str(value)):
                return wire_duration(duration(str(value))).ToJsonString()
        except (TypeError, ValueError) as error:
            raise _invalid(path, str(error)) from None
    return value


def _check_time(value: Any, path: str) -> None:
    try:
        Timestamp().FromJsonString(value)
        if _OFFSET.search(value):  # The parser takes any two numbers for an offset.
            return
    except ValueError, TypeError, OverflowError:
        pass
    examples = "2027-03-01T09:00:00Z or 2027-03-01T09:00:00+01:00"
    raise _invalid(path, f"got {shown(str(value))}, expected a time such as {examples}")


def _enum_name(word: str, kind: EnumDescriptor, path: str) -> str:
    unspecified, *others = (str(each.name) for each in kind.values)
    prefix = unspecified.removesuffix("UNSPECIFIED")
    names = {name.removeprefix(prefix).lower(): name for name in others}
    if word not in names:
        raise _invalid(path, f"got {shown(word)}, expected one of {', '.join(names)}")
    return names[word]


def _invalid(path: str, problem: str) -> InvalidArgument:
    message = f"{path}: {problem[:ERROR_LENGTH_MAX]}"
    return InvalidArgument(message, reason="FIELD_INVALID", field=path)
