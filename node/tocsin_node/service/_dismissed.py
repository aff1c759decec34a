"""Shows who has dismissed a run or a job's work, when and why."""

from tocsin.v1 import run_pb2
from tocsin_node.core.model import Disposal, Run, RunState
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.undone_work import written_off
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import WriteOff
from tocsin_node.planning.needs import time_text
from tocsin_node.service.access.caller import Caller, Role

JOB_RECORDS_SHOWN = 10


def put(proto: run_pb2.Run, state: State, run: Run) -> None:
    """Sets `dismissed` and `dismissals`. A part is dismissed by itself, or with its run."""
    child = run.origin.child
    whole = run if child is None else state.runs.get(child.parent)
    records = written_off.records_of_parts(state, run.job, child.parent if child else run.name)
    if child is not None:
        records = [each for each in records if each.part == run.part_name]
    if run.state is RunState.SUCCEEDED:
        records += _too_late(state, run, whole)
    elif child is not None:
        proto.dismissed = bool(records) or _is_dismissed_part(whole, run)
    if run.state is not RunState.SUCCEEDED and whole and written_off.has_run(state, whole):
        proto.dismissed = True
        records += filter(None, [written_off.record_of(state, whole)])
    proto.dismissals.extend(map(_message, records))


def _too_late(state: State, run: Run, whole: Run | None) -> list[WriteOff]:
    """The dismissal of a whole run, if this run or part then succeeded before it was stopped."""
    if whole is None or whole.stage.disposal is not Disposal.DISMISS or not run.cancel_requested:
        return []
    record = written_off.record_of(state, whole)
    return [record] if record and record.time_ms <= (run.end_time_ms or 0) else []


def _is_dismissed_part(parent: Run | None, run: Run) -> bool:
    if parent is None or (family := parent.stage.family) is None:
        return False
    # A run that lists its parts again gives them other indexes.
    names = children.names_of(parent)[run.part_index : run.part_index + 1]
    return children.is_dismissed(family, run.part_index) and set(names) <= {run.part_name}


def of_job(state: State, job: str, caller: Caller) -> list[run_pb2.DismissalRecord]:
    """The newest records. Only admins see those from before an offboarding."""
    records = state.write_offs.get(job, ())[-JOB_RECORDS_SHOWN:]
    return [
        _message(each)
        for each in reversed(records)
        if caller.has(Role.ADMIN) or not state.access.is_earlier(job, each.time_ms)
    ]


def keys(state: State, records: list[run_pb2.DismissalRecord], caller: Caller) -> dict[str, str]:
    """The keys of the records' stored runs, by run. Only operators may see them."""
    runs = filter(None, (state.runs.get(name) for each in records for name in each.runs))
    return {run.name: run.origin.key for run in runs if run.origin.key and caller.operates(run.job)}


def described(state: State, run: Run) -> str:
    """As in `run NAME was dismissed by vera at 2027-01-02T09:00:00Z (paid by hand)`."""
    text = f"run {run.name} was dismissed"
    if (record := written_off.record_of(state, run)) is None:
        return text
    author = f" by {record.author}" if record.author else ""
    note = f" ({record.note})" if record.note else ""
    return f"{text}{author} at {time_text(record.time_ms)}{note}"


def _message(record: WriteOff) -> run_pb2.DismissalRecord:
    message = run_pb2.DismissalRecord(
        author=record.author, note=record.note, part=record.part, runs=record.runs
    )
    message.time.FromMilliseconds(record.time_ms)
    if record.from_ms:
        message.from_time.FromMilliseconds(record.from_ms)
    if record.to_ms:
        message.to_time.FromMilliseconds(record.to_ms)
    return message
