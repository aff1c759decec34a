"""Tocsin in a Django project. It needs `tocsin[django]`.

`tocsin.django.worker` is the project's `Worker`, built on first use from `settings.TOCSIN`.
"""

import copy
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from tocsin.django._commit import on_commit
lazy from tocsin._convert.params import KEYS_MAX, to_key
lazy from tocsin.django._worker import project_worker
lazy from tocsin.worker import JobFunction, Worker
lazy from tocsin.worker._declaring._declared import check_trigger

if TYPE_CHECKING:
    worker: Worker

# Not `worker`, which tools would build by listing the names.
__all__ = ["cancel_on_commit", "trigger_on_commit"]
_REASON_CHARS_MAX = 256


def trigger_on_commit(job: JobFunction[..., Any], /, *args: Any, **kwargs: Any) -> None:
    """Triggers a job after the default database's transaction commits, or now if there is none.

    It takes the arguments of the job's `trigger`. After a rollback, nothing is triggered. If a
    trigger fails after the commit, the transaction's other triggers are sent before it raises.

    Raises:
        TypeError, ValueError: The arguments do not match the function, or the request ID, delay or
            size is one that no cluster accepts. These are checked immediately, so that the error
            can still roll the transaction back.
    """
    _check_declared(job)

    check_trigger(job, args, kwargs)
    args, kwargs = copy.deepcopy((args, kwargs))  # the caller may change them before the commit
    on_commit(lambda: job.trigger(*args, **kwargs))


def cancel_on_commit(
    job: JobFunction[..., Any], keys: str | Iterable[str], /, *, reason: str = ""
) -> None:
    """Cancels the runs of one or more keys after the commit, as `trigger_on_commit` triggers.

    After a rollback, nothing is cancelled. A transaction's triggers and cancellations are sent in
    the order of the calls.

    Raises:
        TypeError, ValueError: No cluster accepts the keys or the reason. These are checked
            immediately, so that the error can still roll the transaction back.
    """
    _check_declared(job)

    is_many = isinstance(keys, Iterable) and not isinstance(keys, str | bytes)
    checked = list(map(to_key, keys)) if is_many else [to_key(keys)]
    if len(checked) > KEYS_MAX:
        raise ValueError(f"keys: got {len(checked):,}, allowed: at most {KEYS_MAX:,}")
    if len(reason) > _REASON_CHARS_MAX or not str.isprintable(reason):
        raise ValueError(f"reason must have at most {_REASON_CHARS_MAX} printable characters")
    on_commit(lambda: job.cancel(checked, reason=reason))


def _check_declared(job: object) -> None:
    if not hasattr(job, "payload"):
        raise TypeError(f"{job!r} is not a function that was declared with @worker.job")


def __getattr__(name: str) -> Worker:
    if name != "worker":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    # Django imports this package for every command, and most need neither settings nor grpc.
    return project_worker()
