"""Reports of a worker: checked, as commands for the log, and what became of them.

Owns the step from a frame to commands and from their results to the answer. Successes come as lists
or as an item each, as the worker knows to say it, and mean the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tocsin.v1 import worker_pb2
from tocsin_node import admission
from tocsin_node.admission import refuse_field
from tocsin_node.core.batch import Successes
from tocsin_node.core.command import Complete, Release
from tocsin_node.core.model import AttemptOutcome
from tocsin_node.core.result import Rejected, Result
from tocsin_node.core.rules.lease import RETRY_AFTER_MS_MAX
from tocsin_node.service.workers._checkpoints import outcome_of

BATCH_MAX = 1_000  # reports in one frame
RUN_NAME_LENGTH_MAX = 512  # longer than any run's name
GROUPED_BYTES_MAX = 32  # of a result; a thousand such reports still are one operation of the log
ERROR_KIND_LENGTH_MAX = 128
ERROR_MESSAGE_LENGTH_MAX = 4 * 1024


def check_items(items: Sequence[Any], field: str, *, most: int) -> None:
    """Raises Refusal for a frame with too many items, or with one whose run nobody can have made.

    What a frame names goes into the log, and into the memory of the leader.
    """
    _check_count(len(items), field, most=most)
    _check_runs([item.lease.run for item in items], f"{field}.lease.run")


def check_reports(frame: worker_pb2.Completions) -> None:
    """Raises Refusal for a frame that no worker library sends."""
    check_items(frame.items, "completions.items", most=BATCH_MAX)
    successes, field = frame.successes, "completions.successes"
    count = len(successes.runs)
    _check_count(count + len(frame.items), field, most=BATCH_MAX)
    _check_runs(list(successes.runs), f"{field}.runs")
    if len(successes.fencing_tokens) != count:
        allowed = f"one for each of {count} runs"
        raise refuse_field(f"{field}.fencing_tokens", len(successes.fencing_tokens), allowed)
    if len(successes.results) not in (0, count):
        allowed = f"none, or one for each of {count} runs"
        raise refuse_field(f"{field}.results", len(successes.results), allowed)


def _check_count(count: int, field: str, *, most: int) -> None:
    if count > most:
        raise refuse_field(field, count, f"at most {most} in a frame")


def _check_runs(runs: Sequence[str], field: str) -> None:
    lengths = set(map(len, runs))
    if lengths and not 1 <= min(lengths) <= max(lengths) <= RUN_NAME_LENGTH_MAX:
        run = next(run for run in runs if not 1 <= len(run) <= RUN_NAME_LENGTH_MAX)
        raise refuse_field(field, run, f"1 to {RUN_NAME_LENGTH_MAX} characters")


def commands_of(
    frame: worker_pb2.Completions, *, result_bytes_max: int
) -> list[Complete | Release | Successes]:
    """What the reports of a frame stand for, in their order.

    Raises:
        Refusal: one of them says nothing.
    """
    commands = _commands_of(frame.items, result_bytes_max=result_bytes_max)
    successes = frame.successes
    if not successes.runs:
        return commands
    group = Successes(list(successes.runs), list(successes.fencing_tokens), list(successes.results))
    if not any(group.results):
        group.results.clear()  # it says none at all
    elif max(map(len, group.results)) > GROUPED_BYTES_MAX:
        items = [
            worker_pb2.Completions.Item(
                lease=worker_pb2.Lease(run=run, fencing_token=token), result=result
            )
            for run, token, result in zip(group.runs, group.tokens, group.results, strict=True)
        ]
        return commands + _commands_of(items, result_bytes_max=result_bytes_max)
    return [*commands, group]


def acknowledgements(
    frame: worker_pb2.Completions, results: Sequence[Result], *, in_groups: bool
) -> worker_pb2.CompletionAcks:
    """The answer to a frame of reports that are in the log.

    Args:
        in_groups: the worker takes what is not named for applied; else each report is named.
    """
    acks = worker_pb2.CompletionAcks(seq=frame.seq, rest_applied=in_groups)
    items, successes = frame.items, frame.successes
    said = [
        (place, result)
        for place, result in enumerate(results)
        if not in_groups or isinstance(result, Rejected) or result.repeated
    ]
    for place, result in said:
        outcome, token = outcome_of(result)
        ack = acks.items.add(outcome=outcome, current_token=token)
        if place < len(items):
            ack.lease.CopyFrom(items[place].lease)
        else:
            ack.lease.run = successes.runs[place - len(items)]
            ack.lease.fencing_token = successes.fencing_tokens[place - len(items)]
    return acks


def _commands_of(
    items: Sequence[worker_pb2.Completions.Item], *, result_bytes_max: int
) -> list[Complete | Release | Successes]:
    """The same for items; successes that follow each other are one group."""
    commands: list[Complete | Release | Successes] = []
    group: Successes | None = None
    for item in items:
        result = item.result if item.WhichOneof("outcome") == "result" else None
        if result is None or len(result) > GROUPED_BYTES_MAX:
            group = None
            commands.append(_command_of(item, result_bytes_max=result_bytes_max))
            continue
        if group is None:
            group = Successes([], [], [])
            commands.append(group)
        lease = item.lease
        group.runs.append(lease.run)
        group.tokens.append(lease.fencing_token)
        group.results.append(result)
    for command in commands:
        if isinstance(command, Successes) and not any(command.results):
            command.results.clear()  # it says none at all
    return commands


def _command_of(item: worker_pb2.Completions.Item, *, result_bytes_max: int) -> Complete | Release:
    """The command that a report stands for.

    Raises:
        Refusal: it says nothing.
    """
    run, token = item.lease.run, item.lease.fencing_token
    kind = item.WhichOneof("outcome")
    if kind == "result":
        if len(item.result) > result_bytes_max:
            # Not cut: half an answer is none. Not tried again: the next one would be as large.
            return Complete(
                run,
                token,
                AttemptOutcome.FAILED,
                error_kind="result-too-large",
                error_message=f"the handler succeeded, but its result has "
                f"{len(item.result)} bytes and "
                f"the limit is {result_bytes_max}",
                retryable=False,
            )
        return Complete(run, token, AttemptOutcome.SUCCEEDED, result=item.result)
    if kind == "error":
        return Complete(
            run,
            token,
            AttemptOutcome.FAILED,
            error_kind=_kind(item.error.kind),
            error_message=_head_and_tail(item.error.message),
            retryable=item.retryable,
            retry_after_ms=_retry_after_ms(item.retry_after.seconds, item.retry_after.nanos),
        )
    if kind == "cancelled":
        return Complete(run, token, AttemptOutcome.CANCELLED)
    if kind == "released":
        return Release(run, token, "the worker released the run before starting it")
    raise refuse_field("completions.items.outcome", None, "result, error, cancelled or released")


def _kind(text: str) -> str:
    """A kind of error as it is logged and compared."""
    return admission.printable(text[:ERROR_KIND_LENGTH_MAX])[:ERROR_KIND_LENGTH_MAX]


def _retry_after_ms(seconds: int, nanos: int) -> int:
    """A wait as milliseconds; one that no duration can be is cut to the longest that counts."""
    return max(0, min(seconds * 1_000 + nanos // 1_000_000, RETRY_AFTER_MS_MAX))


def _head_and_tail(message: str) -> str:
    """A message cut to its allowed length; what a command printed last tells most."""
    if len(message) <= ERROR_MESSAGE_LENGTH_MAX:
        return message
    mark = "\n[...]\n"
    half = (ERROR_MESSAGE_LENGTH_MAX - len(mark)) // 2
    return message[:half] + mark + message[-half:]
