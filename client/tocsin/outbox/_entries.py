"""Turns a trigger or a cancellation into the values of a row.

A row holds the whole request, so a new option needs no migration. Its other columns serve the
order. Rows that must reach the cluster in order share a "lane", which is the hash of their
concurrency key, or of their job and timer key. Two keys with one hash merely wait for each other.
"""

import hashlib
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, cast

from tocsin._convert.params import KEYS_MAX, to_keys
from tocsin._transport.retry import request_id_or_new
from tocsin.client._triggered import batches
from tocsin.client._work_ids import Derivation
from tocsin.outbox import _days
from tocsin.types import Trigger
from tocsin.v1 import job_pb2
from tocsin.worker._declaring._declared import (
    JobFunction,
    Triggering,
    beyond_limits,
)

REASON_CHARS_MAX = 256  # as in the nodes


@dataclass(frozen=True, slots=True)
class Entry:
    """A trigger or a cancellation, as a row stores it.

    Attributes:
        job: The job's declared name, which lacks a namespace if the credential decides that.
        request_id: Makes a repeat of the request harmless. At most 64 characters.
        request: The encoded request.
        is_cancel: The request cancels the runs of a key.
        order_lane, timer_lane: Signed 64-bit numbers, or None. Rows that share one stay in order.
        days: The dates that `today` and `yesterday` meant at the call. Usually empty.
        age: The seconds since the row was inserted, by the database's clock. It is not a column.
        read_time: The value of `time.monotonic` at which it had that age. Leave it out.
    """

    job: str
    request_id: str
    request: bytes
    is_cancel: bool = False
    order_lane: int | None = None
    timer_lane: int | None = None
    days: str = ""
    age: float = 0.0
    read_time: float = field(default_factory=time.monotonic, compare=False, repr=False)

    def columns(self) -> dict[str, Any]:
        """Returns the values to store, by name."""
        return {name: getattr(self, name) for name in COLUMNS}


COLUMNS = tuple(each.name for each in fields(Entry) if each.name not in ("age", "read_time"))


def trigger_entry(job: JobFunction[..., Any], /, *args: Any, **kwargs: Any) -> Entry:
    """Returns the entry for `job.trigger(*args, **kwargs)`, with the options of `job.using`.

    Raises:
        TypeError, ValueError: The arguments do not match the function, or no cluster accepts them.
    """
    own = _triggering(job)
    return of_request(own, own._request(args, kwargs))


def cancel_entry(job: JobFunction[..., Any], key: str | int, /, *, reason: str = "") -> Entry:
    """Returns the entry for `job.cancel(key)`.

    Raises:
        TypeError, ValueError: No cluster accepts the key or the reason.
    """
    return of_cancel(_triggering(job).declared_name, checked_keys([key], reason), reason, None)


def _triggering(job: JobFunction[..., Any]) -> Triggering:
    if not hasattr(job, "_tocsin_triggering"):
        raise TypeError(f"{job!r} is not a function that was declared with @worker.job")
    return cast("Triggering", job._tocsin_triggering)


def of_request(
    own: Triggering, request: Mapping[str, Any], derivation: Derivation | None = None
) -> Entry:
    """Returns the entry for these options of `Client.trigger`.

    Args:
        derivation: Gives a handler's trigger its derived key. Without it, the run has its own.
    """
    if problem := beyond_limits(request):
        raise ValueError(f"{own.name}: {problem}")
    options = dict(request)
    ignore_pause = options.pop("ignore_pause", False)  # `Trigger` has every option but this one.
    options["request_id"] = request_id_or_new(options.get("request_id"))
    [batch] = batches([Trigger(own.declared_name, **options)], "")
    [message] = batch.triggers
    message.ignore_pause = ignore_pause
    if derivation is not None and not message.work_id:
        derivation.apply(message)
    order_key = own.order_key_of(options.get("params") or {})
    return Entry(
        own.declared_name,
        message.request_id,
        message.SerializeToString(),
        order_lane=_lane(order_key) if order_key else None,
        timer_lane=timer_lane(own.declared_name, message.key) if message.key else None,
        days=_days.of_call(message, own.job_params, own.day_zone),
    )


def checked_keys(keys: str | int | Iterable[str | int], reason: str) -> list[str]:
    """The keys of a cancellation. Raises TypeError or ValueError if no cluster accepts it."""
    checked = to_keys(keys)
    if len(checked) > KEYS_MAX:
        raise ValueError(f"keys: got {len(checked):,}, allowed: at most {KEYS_MAX:,}")
    if len(reason) > REASON_CHARS_MAX or not str.isprintable(reason):
        raise ValueError(f"reason must have at most {REASON_CHARS_MAX} printable characters")
    return checked


def of_cancel(job: str, keys: Sequence[str], reason: str, request_id: str | None) -> Entry:
    """Only an entry with one key has a lane, and may be stored. See `for_each_key`."""
    request_id = request_id_or_new(request_id)
    message = job_pb2.CancelByKeyRequest(name=job, keys=keys, reason=reason, request_id=request_id)
    lane = timer_lane(job, keys[0]) if len(keys) == 1 else None
    return Entry(job, request_id, message.SerializeToString(), is_cancel=True, timer_lane=lane)


def for_each_key(cancel: Entry) -> list[Entry]:
    """Splits a cancellation into entries whose request IDs follow from its own."""
    message = job_pb2.CancelByKeyRequest.FromString(cancel.request)
    if len(message.keys) == 1:
        return [cancel]
    entries = []
    for key in dict.fromkeys(message.keys):
        request_id = hashlib.sha256(f"{cancel.request_id} {key}".encode()).hexdigest()[:32]
        entries.append(of_cancel(cancel.job, [key], message.reason, request_id))
    return entries


def timer_lane(job: str, key: str) -> int:
    """The lane of a timer. It is the same whether or not the job's name has its namespace."""
    return _lane(f"{job.rpartition('/')[2]} {key}")


def _lane(name: str) -> int:
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest(), signed=True)
