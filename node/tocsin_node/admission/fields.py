"""Validates the fields that many requests share: names, ids, sizes, durations and times."""

import re
from dataclasses import dataclass

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from tocsin import _parts
from tocsin._convert.params import KEY_CHARS_MAX
from tocsin_node.admission.errors import (
    Violations,
)
from tocsin_node.core.model import (
    DAY_MS,
    DEFAULT_NAMESPACE,
    SECOND_MS,
)

NOTE_CHARS_MAX = 256
CANCEL_NAMES_MAX = 1_000
FILTER_CHARS_MAX = 1_024

PAGE_SIZE_DEFAULT = 100
PAGE_SIZE_MAX = 1_000

# The ranges that protobuf allows for a Duration and a Timestamp.
DURATION_S_MAX = 315_576_000_000
TIMESTAMP_S_MIN = -62_135_596_800  # year 1
TIMESTAMP_S_MAX = 253_402_300_799  # year 9999

NAME_PART = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
FULL_NAME = re.compile(f"{NAME_PART.pattern}/{NAME_PART.pattern}")
CHILD_NAME = _parts.NAME  # of a part or a host
CHILD_NAME_ALLOWED = _parts.NAME_ALLOWED
RUN_PART = re.compile(
    r"(?:[0-9]{8}T[0-9]{6}Z(?:~[A-Za-z0-9_-]{1,64})?"  # a repeated backfill adds its request ID
    r"|manual-[A-Za-z0-9_-]{1,64}|after-[A-Za-z0-9._~-]{1,120}|event-[0-9]{1,19}-[0-9]{1,9}"
    r"|delay-[0-9]{8}T[0-9]{6}Z[0-9.-]{2,30})"
    f"(?:@{CHILD_NAME.pattern}|@{_parts.LISTING})?"
)
REQUEST_ID = re.compile(r"[A-Za-z0-9_-]{1,64}")
WORK_ID = re.compile(r"[0-9a-f]{32}")
HANDLER = re.compile(r"[A-Za-z0-9._:-]{1,128}")

NAME_ALLOWED = (
    "{namespace}/{job} or {job}, each 1 to 63 of a-z 0-9 . _ -, beginning with a letter or digit"
)
RUN_NAME_ALLOWED = (
    "{namespace}/{job}/{run} or {job}/{run}, where {run} is like 20261129T070000Z, "
    "manual-{request id}, after-{upstream run}, delay-{due time}.{log index} or "
    "event-{log index}-{n}, and a child adds @{part}"
)
_CALENDAR_ALLOWED = (
    "{namespace}/{calendar} or {calendar}, each 1 to 63 of a-z 0-9 . _ -, beginning with a letter "
    "or digit"
)
QUEUE_ALLOWED = "1 to 63 of a-z 0-9 . _ -, beginning with a letter or digit"
REQUEST_ID_ALLOWED = "1 to 64 of A-Z a-z 0-9 _ -; the id makes the request safe to retry"


def job_name(text: str, field: str, faults: Violations) -> str:
    """Validates a job name, and adds the default namespace if it has none."""
    name = full_name(text)
    if not name:
        faults.expected(field, text, NAME_ALLOWED)
    return name


def full_name(text: str) -> str:
    """Like `job_name`, but returns "" for an invalid name."""
    if FULL_NAME.fullmatch(text):
        return text
    return f"{DEFAULT_NAMESPACE}/{text}" if NAME_PART.fullmatch(text) else ""


def run_name(text: str, field: str, faults: Violations) -> str:
    """Validates a run name, and adds the default namespace if it has none."""
    parts = text.split("/", 3)
    *job, run = parts
    if (
        len(parts) not in (2, 3)
        or not all(map(NAME_PART.fullmatch, job))
        or not RUN_PART.fullmatch(run)
    ):
        faults.expected(field, text, RUN_NAME_ALLOWED)
        return ""
    return "/".join(parts if len(parts) == 3 else [DEFAULT_NAMESPACE, *parts])


def calendar_name(text: str, field: str, faults: Violations) -> str:
    """Validates a calendar name, and adds the default namespace if it has none."""
    parts = text.split("/", 2)
    if len(parts) > 2 or not all(map(NAME_PART.fullmatch, parts)):
        faults.expected(field, text, _CALENDAR_ALLOWED)
        return ""
    return "/".join(parts if len(parts) == 2 else [DEFAULT_NAMESPACE, *parts])


@dataclass(frozen=True, slots=True)
class Parent:
    """The job or namespace that a list is restricted to. If both are empty, it lists all."""

    namespace: str = ""
    job: str = ""  # full name
    permitted: frozenset[str] | None = None  # the namespaces open to the caller; None: all
    closed: str | None = None  # a namespace that is left out in any case
    hides_earlier: bool = False  # leave out the runs from before their namespace's offboarding

    def holds(self, job_name: str) -> bool:
        """Whether the job with this full name is included."""
        if self.permitted is not None and job_name.partition("/")[0] not in self.permitted:
            return False
        if self.closed is not None and job_name.partition("/")[0] == self.closed:
            return False
        if self.job:
            return job_name == self.job
        return not self.namespace or job_name.startswith(f"{self.namespace}/")


def parent(text: str, field: str, faults: Violations, *, job_allowed: bool) -> Parent:
    """Parses `{namespace}`, an empty string or, if `job_allowed`, `{namespace}/{job}`."""
    if not text:
        return Parent()
    parts = text.split("/", 2)
    if len(parts) > 1 + job_allowed or not all(map(NAME_PART.fullmatch, parts)):
        allowed = (
            "{namespace}/{job}, {namespace} or nothing" if job_allowed else "{namespace} or nothing"
        )
        rule = "a name is 1 to 63 of a-z 0-9 . _ -, beginning with a letter or digit"
        faults.expected(field, text, f"{allowed}; {rule}")
        return Parent()
    return Parent(job=text) if len(parts) == 2 else Parent(namespace=text)


def request_id(text: str, faults: Violations) -> str:
    if not REQUEST_ID.fullmatch(text):
        faults.expected("request_id", text, REQUEST_ID_ALLOWED)
    return text


def note(text: str, field: str, faults: Violations) -> str:
    """Validates free text, which must be one line of printable characters."""
    if len(text) > NOTE_CHARS_MAX or not text.isprintable():
        faults.expected(field, text, f"at most {NOTE_CHARS_MAX} printable characters")
    return text


def trigger_key(text: str, field: str, faults: Violations) -> str:
    if not 1 <= len(text) <= KEY_CHARS_MAX:
        faults.add(field, f"got {len(text)} characters, allowed: 1 to {KEY_CHARS_MAX}")
    return text


def etag(value: int, field: str, faults: Violations) -> int:
    if value < 0:
        faults.expected(field, value, "0, or the etag from an earlier read")
    return value


def page_size(
    value: int, faults: Violations, *, default: int = PAGE_SIZE_DEFAULT, most: int = PAGE_SIZE_MAX
) -> int:
    if not 0 <= value <= most:
        faults.expected("page_size", value, f"1 to {most}, or 0 for {default}")
    return value or default


def payload(data: bytes, field: str, faults: Violations, *, bytes_max: int) -> bytes:
    if len(data) > bytes_max:
        problem = f"got {len(data)} bytes, allowed: at most {bytes_max} (limits.payload)"
        faults.add(field, problem, "PAYLOAD_TOO_LARGE")
    return data


def duration_ms(value: Duration, field: str, faults: Violations, *, least: int, most: int) -> int:
    """Validates a duration and returns its milliseconds, or `least` if it is invalid."""
    seconds, nanos = value.seconds, value.nanos
    length_ms = seconds * SECOND_MS + nanos // 1_000_000
    if not nanos and least <= length_ms <= most:
        return length_ms  # The usual case need not format the bounds.
    bounds = f"{duration_text(least)} to {duration_text(most)}"
    if abs(seconds) > DURATION_S_MAX:
        faults.add(field, f"got {seconds}s, allowed: {bounds}")
        return least
    if abs(nanos) > 999_999_999 or (seconds > 0 > nanos) or (seconds < 0 < nanos):
        faults.add(field, f"got seconds {seconds} and nanos {nanos}, allowed: {bounds}")
        return least
    if nanos % 1_000_000:
        faults.add(field, f"got a fractional part of {nanos} ns, allowed: whole milliseconds")
        return least
    if not least <= length_ms <= most:
        faults.add(field, f"got {duration_text(length_ms)}, allowed: {bounds}")
        return least
    return length_ms


def time_ms(value: Timestamp, field: str, faults: Violations) -> int:
    """Validates a timestamp and returns it in whole UTC milliseconds, or 0 if it is invalid."""
    seconds, nanos = value.seconds, value.nanos
    if not TIMESTAMP_S_MIN <= seconds <= TIMESTAMP_S_MAX or not 0 <= nanos <= 999_999_999:
        faults.add(
            field,
            f"got seconds {seconds} and nanos {nanos}, allowed: a time in the years 1 to 9999",
        )
        return 0
    return seconds * SECOND_MS + nanos // 1_000_000


def duration_text(length_ms: int) -> str:
    """Formats a duration in the largest unit that represents it exactly."""
    for unit, size_ms in (("d", DAY_MS), ("h", 3_600_000), ("m", 60_000), ("s", SECOND_MS)):
        if length_ms and length_ms % size_ms == 0:
            return f"{length_ms // size_ms}{unit}"
    return f"{length_ms}ms"
