"""Chooses the requests behind Repair and Dismiss, for a row of the list, a job or a run."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp

from tocsin import _advice
from tocsin.v1.job_pb2 import Advice, UndoneWork
from tocsin.v1.run_pb2 import RUN_STATE_LEASED, RUN_STATE_PENDING, RUN_STATE_SUCCEEDED, Run
from tocsin_node.core.undone import Kind

REPAIR = "JobService/RepairUndone"
DISMISS = "JobService/DismissFailures"

_UNFINISHED = (Kind.STUCK, Kind.RETRYING, Kind.FAILING)
_LEFT_BY_REPAIR = (
    Kind.GAP,
    Kind.RETRYING,
    Kind.DROPPED,
    Kind.OLDER,
    Kind.RETRIED,
    Kind.REMOVED,
    Kind.HELD,
)


@dataclass(frozen=True, slots=True)
class Button:
    """The request that a button plans; see `dialogs`."""

    label: str
    rpc: str
    body: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Buttons:
    repair: Button | None = None
    dismiss: Button | None = None


def of_row(row: UndoneWork) -> Buttons:
    return Buttons(_repair(row), _dismiss(row))


def of_job(rows: Sequence[UndoneWork], *, is_whole: bool) -> Buttons:
    """`is_whole` says that the job has no such rows besides these."""
    # A job's only row needs no second pair of buttons.
    own = of_row(rows[0]) if is_whole and len(rows) == 1 else Buttons()
    repair = None if own.repair else repair_all(rows)
    dismiss = None if own.dismiss else _dismiss_all(rows, is_whole=is_whole)
    return Buttons(repair, dismiss)


def retry(label: str, run: str) -> Button:
    body = {"names": [run], "currentDefinition": True}
    return Button(label, "RunService/RetryRuns", body)


def of_run(run: Run, stuck: UndoneWork | None) -> Buttons:
    """For the page of a run or part. It may hang although no row lists it as `stuck` yet."""
    if run.HasField("event") or run.dismissed or run.state == RUN_STATE_SUCCEEDED:
        return Buttons()
    repair = Button("Repair", REPAIR, {"parent": run.name.rpartition("/")[0], "run": run.name})
    if run.HasField("end_time"):
        return Buttons(repair, dismiss_run(run.name)) if run.undone else Buttons()
    is_started = run.state != RUN_STATE_PENDING
    if run.cancel_requested or not (is_started or run.undone or run.awaits_needs or stuck):
        return Buttons()
    can_restart = run.state == RUN_STATE_LEASED or (stuck is not None and _repair(stuck))
    return Buttons(repair if can_restart else None, dismiss_run(run.name))


def dismiss_run(name: str) -> Button:
    """`name` is that of a run or a part."""
    return Button("Dismiss", DISMISS, {"name": name.rpartition("/")[0], "run": name})


def repair_period(label: str, job: str, first: str, last: str) -> Button:
    """For times from before the upgrade, and others that are not on the list."""
    return Button(label, REPAIR, {"parent": job, "fromTime": first, "toTime": last})


def is_repair(advice: Advice, job: str) -> bool:
    """Whether advice is just to repair a job's listed work."""
    return not advice.check and _advice.is_repair(job, advice.command)


def only_waits(row: UndoneWork) -> bool:
    """Whether a row is a stuck run that has no attempt for a repair to stop."""
    is_advised = _advice.is_repair(row.job, row.advice.command)
    return row.kind == Kind.STUCK and bool(row.advice.check) and not is_advised


def _repair(row: UndoneWork) -> Button | None:
    if row.running or only_waits(row):
        return None
    if row.before_upgrade and row.HasField("from_time"):
        return None if row.advice.check else repair_period("Repair", row.job, *_period(row))
    if row.before_upgrade:
        return retry("Retry", row.run) if row.run else None
    if row.kind == Kind.GAP:
        # The node advises no command if this job may have done the work under another name.
        is_advised = bool(row.advice.command)
        body = {"parent": row.job, "gap": True}
        return Button("Repair with the gap", REPAIR, body) if is_advised else None
    if row.run and row.kind not in _LEFT_BY_REPAIR:
        return Button("Repair", REPAIR, {"parent": row.job, "run": row.run})
    return None


def repair_all(rows: Sequence[UndoneWork]) -> Button | None:
    if all(row.before_upgrade or row.kind in _LEFT_BY_REPAIR or only_waits(row) for row in rows):
        return None
    return Button("Repair all", REPAIR, {"parent": rows[0].job})


def _dismiss(row: UndoneWork) -> Button | None:
    is_earlier_time = row.before_upgrade and row.HasField("from_time")
    if row.run and not is_earlier_time:
        return dismiss_run(row.run)
    if not row.HasField("from_time"):
        return None
    first, last = _period(row)
    body = {"name": row.job, "fromTime": first, "toTime": last}
    return Button("Dismiss", DISMISS, body)


def _dismiss_all(rows: Sequence[UndoneWork], *, is_whole: bool) -> Button | None:
    ended = [row for row in rows if row.kind not in _UNFINISHED]
    if not ended:
        return None
    body = {"name": rows[0].job}
    # Only a dismissal without a period covers dropped runs.
    if is_whole and all(row.kind != Kind.DROPPED for row in rows):
        last = max(map(_last_time, ended), key=Timestamp.ToNanoseconds)
        body["toTime"] = last.ToJsonString()  # so that a later failure stays listed
    return Button("Dismiss all", DISMISS, body)


def _period(row: UndoneWork) -> tuple[str, str]:
    return row.from_time.ToJsonString(), row.to_time.ToJsonString()


def _last_time(row: UndoneWork) -> Timestamp:
    """A dismissal selects scheduled work by its time, and a triggered run by its end."""
    return row.to_time if row.HasField("to_time") else row.since_time
