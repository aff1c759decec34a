"""Describes how an upstream run or one of its parts ended, or why that is unknown."""

from tocsin.v1 import run_pb2
from tocsin_node.admission import RequestError
from tocsin_node.core.model import Cause, Extra, Run, RunState
from tocsin_node.service import _convert
from tocsin_node.service.history.runs import ArchivedRuns

Outcome = run_pb2.GetUpstreamResponse.Outcome


def unavailable(message: str) -> RequestError:
    return RequestError("UPSTREAM_UNAVAILABLE", message)


def archive_hint(archive: ArchivedRuns) -> str:
    if not archive.is_on:
        return "; the archive, which is off, would keep more"
    return f"; {archive.reach.problem}" if archive.reach.problem else ""


async def kept(archive: ArchivedRuns, name: str) -> Run:
    """Returns a run from memory or the archive."""
    try:
        return await archive.get(name)
    except RequestError as error:
        hint = "" if archive.is_on else archive_hint(archive)
        raise unavailable(error.message + hint) from None


def may_be_rebuilt(run: Run) -> bool:
    """Whether a repair may have created a run again, after its first parts and followers."""
    return run.hand_retry_count > 0 and run.cause is not Cause.TRIGGER


def has_lost_output(run: Run) -> bool:
    is_dropped = bool(run.attempts) and run.attempts[-1].output_dropped
    return is_dropped or run.stage.extra >= Extra.AGED


def outcome(
    run: str, state: RunState, result: bytes, details: bytes, error: tuple[str, str]
) -> Outcome:
    """`details` are those of the last attempt, which say why a success has no result."""
    found = Outcome(run=run, state=_convert.RUN_STATE[state], result=result)
    if state is not RunState.SUCCEEDED:
        found.error.kind, found.error.message = error
    elif details and not result:
        found.result_error = _never_stored(run_pb2.AttemptDetails.FromString(details).result_error)
    return found


def _never_stored(reason: str) -> str:
    """A repair repeats no success, so fixing the upstream job does not help this follower."""
    if not reason:
        return ""
    return (
        f"no repair restores it ({reason}); let the follower work without it and repair that, "
        "or dismiss the follower and start the upstream job again, which repeats its work"
    )
