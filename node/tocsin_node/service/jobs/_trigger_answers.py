"""What the answer to a trigger explains: why its run waits, or why it was refused."""

from tocsin.v1 import run_pb2
from tocsin_node import admission
from tocsin_node.admission import RequestError
from tocsin_node.core import command as commands
from tocsin_node.core.model import Run, manual_run_name
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.policies import order
from tocsin_node.core.store.state import State
from tocsin_node.planning import dismissed_parts
from tocsin_node.planning.dismissed_parts import DismissedParts
from tocsin_node.service import status

LEFT_OUT_MAX = 100  # dismissed parts that the answer to one trigger names


def note_holder(proto: run_pb2.Run, state: State, run: Run) -> None:
    """A new run may repeat the failed one that holds its key, and cannot start before it."""
    if run.name in state.waiting and (failed := order.holder(state, run)) is not None:
        proto.state_reason = order.reason(state, run)
        proto.blocked_by = failed.name


def note_pause(proto: run_pb2.Run, state: State, run: Run) -> None:
    if run.name in state.waiting and holds.is_held(state, run):
        proto.held = True
        if not proto.blocked_by:
            proto.state_reason = holds.reason(state, run.job)


def note_left_out(
    proto: run_pb2.Run, state: State, run: Run, by_job: dict[str, DismissedParts]
) -> None:
    """`by_job` is a cache for the triggers of one response."""
    job = state.job(run.job)
    if job is None or not dismissed_parts.has_any(state, job.name):
        return
    if job.name not in by_job:
        by_job[job.name] = DismissedParts(state, job)
    proto.left_out_parts.extend(sorted(by_job[job.name].of_run(run))[:LEFT_OUT_MAX])


def refusal(rejected: Rejected, command: commands.TriggerJob) -> RequestError:
    return explained(status.of_rejected(rejected), command.name, command.request.id, command.key)


def explained(error: RequestError, job: str, request_id: str, key: str) -> RequestError:
    """Recognizes a reused id that has triggered this job. With a key, the run may have any name."""
    if error.reason != Reason.REQUEST_ID_REUSED:
        return error
    job, subject = admission.full_name(job), error.detail.get("subject", "")
    is_own = subject.startswith(f"{job}/") if key else subject == manual_run_name(job, request_id)
    return changed_repeat(request_id, subject) if is_own else error


def changed_repeat(request_id: str, run: str) -> RequestError:
    message = (
        f"request id {request_id} has already taken effect, as run {run}. This trigger has a "
        "different time or input, and changed nothing. If it repeats the first, there is nothing "
        "more to trigger; keep repeats unchanged, such as with a delay instead of a time that is "
        "computed from the clock"
    )
    return RequestError("REQUEST_ID_REUSED", message, detail={"subject": run})


def used_earlier(request_id: str) -> RequestError:
    message = f"request id {request_id} was used before the namespace's offboarding; use a new id"
    return RequestError("REQUEST_ID_REUSED", message)
