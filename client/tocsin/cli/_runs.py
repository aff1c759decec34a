"""Helpers for commands on runs: wait for a run, print it, and map its state to an exit code."""

import json
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

import click

from tocsin._display import escape, last_line
from tocsin._parts import LISTING
from tocsin._specs.times import shown_elapsed, shown_instant
from tocsin.cli import _output
from tocsin.cli._attempts import FailedAttempts, begins, snoozes
from tocsin.errors import Unavailable, WaitTimeout
from tocsin.types import (
    Attempt,
    AttemptDetails,
    AttemptOutcome,
    Chain,
    DismissalRecord,
    Run,
    RunState,
)
lazy from tocsin._job_masking import masked_payload
lazy from tocsin._specs.job_words import input_words
lazy from tocsin.cli._options import Settings
lazy from tocsin.client import Client

# `run wait` ends with one of these; anything else means that the run has not ended.
_EXIT_CODES = {RunState.SUCCEEDED: 0, RunState.FAILED: 10, RunState.CANCELLED: 11}
EXIT_NOT_FINISHED = 12
READ_WITHIN_S = 2.0  # to read the run once, however short the timeout


def exit_code(run: Run) -> int:
    """0 succeeded, 10 failed, 11 cancelled, 12 not finished."""
    return _EXIT_CODES.get(run.state, EXIT_NOT_FINISHED)


def wait_for(
    settings: Settings, client: Client, name: str, timeout: timedelta | None, *, downstream: bool
) -> Run:
    """The run when it has ended, or as last seen when the time is up. Prints failed attempts.

    With `downstream`, it is the run that decides the chain's outcome, or an unfinished one.
    """
    limit_s = None if timeout is None else timeout.total_seconds()
    try:
        return client.wait_run(name, limit_s, progress=FailedAttempts().note, downstream=downstream)
    except WaitTimeout as error:
        if error.runs:
            return error.runs[0]
        left_s = READ_WITHIN_S - (limit_s or 0)
        if left_s <= 0:
            raise Unavailable(str(error), hint="check tocsin cluster status") from None
    if downstream:  # The first run alone would not show whether its chain has ended.
        return wait_for(settings, client, name, timedelta(seconds=READ_WITHIN_S), downstream=True)
    with replace(settings, timeout_s=left_s).client() as quick:
        return quick.get_run(name)


def _event_fields(run: Run) -> list[tuple[str, str]]:
    """The display fields for the events that a subscription's run delivers."""
    event = run.event
    if event is None:
        return []
    return [
        (
            "event",
            f"{each.kind.lower()} of {each.run or each.job or each.error_kind}, "
            f"log index {each.log_index}" + (f": {each.incident.message}" if each.incident else ""),
        )
        for each in event.events or [event]
    ]


def print_run(run: Run) -> None:
    """Prints all the details of a run, ending with its attempts."""
    _output.fields(
        [
            ("run", run.name),
            *([("key", run.key)] if run.key else []),
            *([("superseded", "its key has a newer run")] if run.superseded else []),
            *([("key cancelled", "a retry by filter skips it")] if run.key_cancelled else []),
            (
                "state",
                run.state
                + " (snoozed)" * run.snoozed
                + " (listing)" * is_listing(run)
                + " (dismissed)" * run.dismissed
                + ", cancel requested" * (run.cancel_requested and not run.superseded),
            ),
            *(("dismissed", _dismissal_of(run, each)) for each in run.dismissals),
            *([("partial", f"only {', '.join(run.only)}")] if run.only else []),
            *([("erased", "input and output, after limits.run_retention")] if run.erased else []),
            *([("archived", "it cannot be retried")] if run.archived else []),
            *([("cluster", "the one before a restore")] if run.before_restore else []),
            *([("why", run.state_reason)] if run.state_reason else []),
            *([("blocked by", run.blocked_by)] if run.blocked_by else []),
            ("cause", run.cause),
            *([("upstream", run.upstream)] if run.upstream else []),
            *_family_fields(run),
            *_event_fields(run),
            ("nominal time", shown_instant(run.nominal_time)),
            ("due time", shown_instant(run.due_time, milliseconds=True)),
            ("covers", _covers(run)),
            *(
                [("start deadline", shown_instant(run.start_deadline_time, milliseconds=True))]
                if run.start_deadline_time
                else []
            ),
            ("attempts", _attempts(run)),
            *([("snoozed", snoozes(run))] if run.snooze_count else []),
            *(
                [("next attempt", shown_instant(run.next_attempt_time, milliseconds=True))]
                if run.next_attempt_time
                else []
            ),
            ("progress", f"{run.progress:.0%}"),
            ("handler", f"{run.handler} on queue {run.queue}"),
            *([("priority", str(run.priority))] if run.priority is not None else []),
            *_input_fields(run),
            *_result_fields(run),
            *_detail_fields(run),
            ("idempotency key", run.idempotency_key or "hidden from viewers"),
            *_repeat_fields(run),
            ("job version", str(run.job_version)),
            ("created", shown_instant(run.create_time, milliseconds=True)),
            ("ended", shown_instant(run.end_time, milliseconds=True)),
        ]
    )
    if run.attempts:
        print_attempts(run)


def print_chain(chain: Chain) -> None:
    click.echo(f"\nchain: {chain.state}" + "; only its first steps are shown" * chain.truncated)
    rows = [
        [step.run or step.job, step.state, step.upstream or "-", step.problem or "-"]
        for step in chain.steps
    ]
    _output.table(["STEP", "STATE", "AFTER", "PROBLEM"], rows, spare=("AFTER",))


def has_derived_key(run: Run) -> bool:
    return not run.idempotency_key.startswith(f"{run.name}#")


def _repeat_fields(run: Run) -> list[tuple[str, str]]:
    if run.repeats:
        return [("repeats", f"{run.repeats}, which has the same idempotency key")]
    if has_derived_key(run):
        return [("repeats", "no known run; a handler derived this key, so runs can share it")]
    return []


def shown_dismissal(record: DismissalRecord) -> str:
    """As in `globex by vera at 2027-01-02 09:00:00Z: account closed`."""
    words = record.part, record.author and f"by {record.author}", f"at {shown_instant(record.time)}"
    return " ".join(filter(None, words)) + (f": {record.note}" if record.note else "")


def _dismissal_of(run: Run, record: DismissalRecord) -> str:
    is_own = bool(run.parent) or not record.part
    was_late = is_own and run.state is RunState.SUCCEEDED
    return shown_dismissal(record) + " (it succeeded before it could be stopped)" * was_late


def is_listing(run: Run) -> bool:
    return run.state is RunState.LEASED and run.children is not None and run.children.listing


def _family_fields(run: Run) -> list[tuple[str, str | list[str]]]:
    if run.part is not None:
        place = f"{run.part.name} ({run.part.index + 1} of {run.part.count})"
        return [("parent", run.parent), ("host" if run.host else "part", place)]
    if (found := run.children) is None or not found.count:
        return []
    retried = f" ({found.retried_count} after a retry)" if found.retried_count else ""
    counts = (
        f"{found.count}: {found.succeeded_count} succeeded{retried}, {found.failed_count} failed, "
        f"{found.cancelled_count} cancelled"
    )
    if found.dismissed_count:
        counts += f", {found.dismissed_count} dismissed"
    children = f"{counts}; see tocsin run list --parent {run.name}"
    if found.listing:
        hint = f"; see tocsin run get {run.name}@{LISTING}" if found.start_time else ""
        children = f"not listed{hint}"
    ended_count = found.succeeded_count + found.failed_count + found.cancelled_count
    ended_count += found.dismissed_count
    fields: list[tuple[str, str | list[str]]] = [
        ("children", children),
        ("failed", _some_of(found.failed, found.failed_count)),
        ("unfinished", _some_of(found.unfinished, found.count - ended_count)),
        ("cancelled", _some_of(found.cancelled, found.cancelled_count)),
        ("error", _output.lines_of(found.error.message) if found.error else ""),
        ("took", shown_elapsed(took(run)) if took(run) is not None else ""),
    ]
    return [field for field in fields if field[1]]


def _some_of(names: Sequence[str], count: int) -> str:
    more = count - len(names)
    return ", ".join(names) + (f" and {more} more" if names and more > 0 else "")


def print_attempts(run: Run) -> None:
    """Prints a table of attempts, oldest first."""
    _output.table(
        ["ATTEMPT", "OUTCOME", "TOKEN", "WORKER", "START", "TOOK", "ERROR"],
        [
            [
                number,
                attempt.outcome,
                str(attempt.fencing_token),
                attempt.worker_id,
                shown_instant(attempt.start_time, milliseconds=True),
                shown_elapsed(_elapsed(attempt.start_time, attempt.end_time)),
                _error(attempt),
            ]
            for number, attempt in zip(_numbers(run), run.attempts, strict=True)
        ],
        right=[True, False, True, False, False, True, False],
        spare=("TOKEN", "WORKER", "START"),
    )


def _error(attempt: Attempt) -> str:
    if attempt.error is None:
        return "-"
    said = "(output dropped)" if attempt.output_dropped else last_line(attempt.error.message)
    return ": ".join(filter(None, (attempt.error.kind, said)))


def took(run: Run) -> timedelta | None:
    """The time from a run's first attempt to its end, or None if it has not started or ended.

    After a manual retry, it counts from the first attempt of that retry. A parent counts from its
    own start.
    """
    if run.children is not None:
        return _elapsed(run.children.start_time, run.end_time)
    if not run.attempts or (run.hand_retry_count and not run.attempt_count):
        return None
    first = max(begins(run)) if run.hand_retry_count else 0
    return _elapsed(run.attempts[first].start_time, run.end_time)


def _numbers(run: Run) -> list[str]:
    """Numbers the attempts continuously, although the cluster restarts at each manual retry.

    Attempts after a manual retry also show the number that the handler and retry policy see.
    """
    attempts = run.attempts
    restarts = set(begins(run)[1:])
    numbers: list[str] = []
    before = 0  # attempts before the latest manual retry
    for at, attempt in enumerate(attempts):
        if at in restarts:
            before += attempts[at - 1].number
        words = f"{attempt.number} after manual retry" if before else ""
        numbers.append(f"{before + attempt.number} ({words})" if words else str(attempt.number))
    return numbers


def output_of(run: Run) -> tuple[str | None, dict[str, Any]]:
    """Splits a result into a command's output or an HTTP body, and the remaining fields.

    The text is None for any other kind of result.
    """
    try:
        found = json.loads(run.result)
    except ValueError:
        return None, {}
    for text_key, other_key in (("output", "exit_code"), ("body", "status")):
        if isinstance(found, dict) and other_key in found and isinstance(found.get(text_key), str):
            return found.pop(text_key), found
    return None, {}


def _input_fields(run: Run) -> list[tuple[str, str | list[str]]]:
    params = [escape(f"{name}={value}") for name, value in run.params.items()]
    # A delivery's payload is its destination, which may hold a secret.
    payload = b"" if run.event else masked_payload(run.handler, run.payload)
    words = input_words(run.handler, payload)
    return [
        *([("params", params)] if params else []),
        *((key.replace("_", " "), _output.lines_of(text)) for key, text in words.items()),
    ]


def _result_fields(run: Run) -> list[tuple[str, str | list[str]]]:
    if run.output_dropped:
        return [("result", "output dropped to stay within limits.total_outputs")]
    if run.result_error:
        return [("result", _output.lines_of(f"not stored: {run.result_error}"))]
    text, rest = output_of(run)
    if text is None:
        shown = run.result.decode(errors="backslashreplace")
        return [("result", _output.lines_of(shown) or "-")]
    fields: list[tuple[str, str | list[str]]] = [
        ("result", ", ".join(f"{key} {value}" for key, value in rest.items()))
    ]
    if text:
        fields.append(("output", _output.lines_of(text)))
    return fields


def _detail_fields(run: Run) -> list[tuple[str, str | list[str]]]:
    """The error, process, output and traceback of the last attempt."""
    if not run.attempts:
        return []
    error, details = run.attempts[-1].error, run.attempts[-1].details or AttemptDetails()
    fields: list[tuple[str, str | list[str]]] = []
    if error and run.attempts[-1].outcome is AttemptOutcome.SNOOZED:
        fields.append(("message", last_line(error.message)))
    elif error and not details.traceback:
        # After its first line, a command's error repeats the end of the output.
        fields.append(("error", _output.lines_of(error.message)[: 1 if details.output else None]))
    if process := details.process:
        end = f"signal {process.signal}" if process.signal else f"exit code {process.exit_code}"
        memory = f"{process.peak_memory_bytes / 2**20:.1f} MiB"
        fields += [
            ("process", f"{end}, CPU {shown_elapsed(process.cpu_duration)}, peak memory {memory}"),
            ("left running", ", ".join(process.left_running)),
            ("killed", ", ".join(process.killed)),
        ]
    fields.append(("signalled_by", escape(details.signalled_by)))
    fields.append(("output", _output.lines_of(details.output)))
    fields.append(("traceback", _output.lines_of(details.traceback)))
    fields.append(("late error", _output.lines_of(details.late_error)))
    return [field for field in fields if field[1]]


def _attempts(run: Run) -> str:
    times = "1 time" if run.hand_retry_count == 1 else f"{run.hand_retry_count} times"
    again = f" since it was retried manually ({times})" if run.hand_retry_count else ""
    return f"{run.attempt_count} of {run.max_attempts}{again}"


def _covers(run: Run) -> str:
    if run.covers_from_time is None or run.covers_to_time is None:
        return "-"
    if run.covers_from_time == run.covers_to_time:
        return "itself"
    return (
        f"{_output.lower_bound(run.covers_count)} {'time' if run.covers_count == 1 else 'times'},"
        f" {shown_instant(run.covers_from_time)} to {shown_instant(run.covers_to_time)}"
    )


def _elapsed(start: datetime | None, end: datetime | None) -> timedelta | None:
    return end - start if start and end else None
