"""`CreateJobRequest.restored`: a job that continues a deleted one."""

from msgspec.structs import replace

from tocsin.v1 import job_pb2
from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.admission.due import AHEAD_MS_MAX
from tocsin_node.core.command import CreateJob, PauseJob, Plan, RequestKey, RestoredJob
from tocsin_node.core.model import Job, PauseCause
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.state import State
from tocsin_node.planning import planner
from tocsin_node.service._convert import PAUSE_CAUSE

NOTE = "restored from a backup"
NOTE_CHARS_MAX = 256  # The note of an automatic pause can be longer.
RUN_COUNT_MAX = 2**53
_CAUSES = {0: PauseCause.RESTORE} | {number: cause for cause, number in PAUSE_CAUSE.items()}


def read(request: job_pb2.CreateJobRequest, now_ms: int, faults: Violations) -> RestoredJob | None:
    if not request.HasField("restored"):
        return None
    old = request.restored
    anchor_ms = admission.time_ms(old.anchor_time, "restored.anchor_time", faults)
    if not 0 < anchor_ms <= now_ms:
        faults.add("restored.anchor_time", "a time in the past is required")
    if not 0 <= old.occurrence_run_count <= RUN_COUNT_MAX:
        faults.expected("restored.occurrence_run_count", old.occurrence_run_count, "0 to 2^53")
    if old.paused_by not in _CAUSES:
        faults.expected("restored.paused_by", old.paused_by, "a value of PauseCause")
        return None
    note = admission.note(old.pause_note[:NOTE_CHARS_MAX], "restored.pause_note", faults)
    until_ms = admission.time_ms(old.resume_time, "restored.resume_time", faults)
    if until_ms < 0:
        faults.add("restored.resume_time", "a time from 1970 on is required")
    start_ms = admission.time_ms(old.delay_start_time, "restored.delay_start_time", faults)
    if not 0 <= start_ms <= now_ms + AHEAD_MS_MAX:
        faults.add("restored.delay_start_time", "a time from 1970 to 366 days ahead is required")
    own = (not old.plain_pause, until_ms) if old.plain_pause or until_ms else None
    cause = _CAUSES[old.paused_by]
    return RestoredJob(anchor_ms, old.occurrence_run_count, cause, note or NOTE, own, start_ms)


def continued(state: State, command: CreateJob, restored: RestoredJob) -> CreateJob:
    """Plans a new job from its earlier anchor, and without its past times."""
    plan = planner.plan_after(
        command.name,
        command.spec,
        anchor_time_ms=restored.anchor_time_ms,
        mark_time_ms=command.plan.mark_time_ms,
        calendars=state.calendars_of(command.spec),
    )
    return replace(command, decisions=(), plan=plan, restored=restored, run_count=0)


def own_pause(state: State, key: RequestKey, job: Job) -> PauseJob | None:
    """The command that replaces a restored job's hold with its own pause, if it still has one."""
    pause = holds.pause_of(state, job.name)
    if pause.own is None:
        return None
    seen = job.uid, job.version, job.mark_time_ms
    plan = Plan(job.mark_time_ms, job.next_time_ms, job.due_time_ms)
    command = PauseJob(key, job.name, *seen, job.pause_note, (), plan, *pause.own)
    return replace(command, cause=pause.cause, ends_restore=True)
