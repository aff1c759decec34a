"""Bounds user data in bytes: old outputs are dropped, new payloads and checkpoints are rejected."""

from __future__ import annotations

from msgspec.structs import replace

from tocsin_node.core.command import SetByteLimits
from tocsin_node.core.model import Attempt, AttemptOutcome, RunProgress
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.store.state import State

OUTPUTS_DROPPED_MAX = 500  # per entry, beyond as many as the runs that the entry changes


def set_limits(state: State, command: SetByteLimits) -> Result:
    state.byte_limits = command.limits
    return Applied()


def payload_refusal(state: State, added_bytes: int) -> Rejected | None:
    return _refusal("payloads", state.usage.payload_bytes, added_bytes, state.byte_limits.payloads)


def checkpoint_refusal(state: State, added_bytes: int) -> Rejected | None:
    most = state.byte_limits.checkpoints
    return _refusal("checkpoints", state.usage.checkpoint_bytes, added_bytes, most)


def _refusal(kind: str, used: int, added: int, most: int) -> Rejected | None:
    if not most or added <= 0 or used + added <= most:
        return None
    return Rejected(
        Reason.QUOTA_EXCEEDED,
        f"{added} more bytes would exceed limits.total_{kind}: {used} of {most} bytes are in use",
        {"limit": f"total_{kind}"},
    )


def has_excess_output(state: State) -> bool:
    return 0 < state.byte_limits.outputs < state.usage.output_bytes


def drop_outputs(state: State) -> None:
    """Drops the oldest outputs until the rest fit; later entries continue if there are many.

    A run keeps its revision, so watches do not report it again.
    """
    left = OUTPUTS_DROPPED_MAX + len(state.changed_runs)
    shared: dict[tuple[RunProgress, bool], RunProgress] = {}
    while left and has_excess_output(state):
        for name in state.usage.oldest_outputs()[:left]:
            if not has_excess_output(state):
                return
            left -= 1
            before = state.runs[name]
            stage, had_result = key = before.stage, bool(before.result)
            if key not in shared:
                attempts = tuple(_without_output(each, had_result) for each in stage.attempts)
                shared[key] = replace(stage, attempts=attempts)
            run = state.runs[name] = replace(before, stage=shared[key], result=b"")
            state.usage.change_run(before, run)
            if name in state.changed_runs:
                state.changed_runs[name] = run


def _without_output(attempt: Attempt, had_result: bool) -> Attempt:
    gave_result = had_result and attempt.outcome is AttemptOutcome.SUCCEEDED
    if gave_result or attempt.error_message or attempt.details:
        return replace(attempt, error_message="", details=b"", output_dropped=True)
    return attempt
