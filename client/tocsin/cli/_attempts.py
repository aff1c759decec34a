"""Reports failed attempts while a command waits, and finds the last error of a run or job."""

import contextlib
from collections.abc import Iterable
from datetime import UTC, datetime
from itertools import islice, pairwise

from tocsin._display import summary
from tocsin._specs.times import shown_instant
from tocsin.cli import _output
from tocsin.errors import ApiError
from tocsin.types import AttemptError, AttemptOutcome, Job, Run, RunState
lazy from tocsin.client import Client

POLLED_MAX = 1_000  # runs that one request of a poll reads
_FAILED = (AttemptOutcome.FAILED, AttemptOutcome.LEASE_EXPIRED)
_SNOOZED = AttemptOutcome.SNOOZED


class FailedAttempts:
    """Prints each failed attempt and snooze once, on stderr. It skips failures before `since`."""

    def __init__(self, since: datetime | None = None) -> None:
        self._since = since
        self._printed: set[tuple[str, int]] = set()
        self._polled_to: dict[str, datetime] = {}

    def note(self, run: Run) -> None:
        for attempt in run.attempts[begins(run)[-1] :] if run.attempt_count else ():
            key, end = (run.name, attempt.fencing_token), attempt.end_time
            is_earlier = self._since and end and end < self._since
            if attempt.outcome not in _FAILED or is_earlier or key in self._printed:
                continue
            self._printed.add(key)
            line = f"{run.name}: attempt {attempt.number} of {run.max_attempts} failed: "
            line += _words(attempt.error) or attempt.outcome
            if attempt is run.attempts[-1] and run.next_attempt_time:
                line += f"; next attempt at {shown_instant(run.next_attempt_time)}"
            _output.note(line)
        if run.snoozed and (key := (run.name, run.attempts[-1].fencing_token)) not in self._printed:
            self._printed.add(key)
            _output.note(f"{run.name}: snoozed until {shown_instant(run.next_attempt_time)}")

    def poll(self, client: Client, jobs: Iterable[str]) -> None:
        """Notes the runs that wait for a retry, and those that ended since the previous poll."""
        for job in jobs:
            start = self._polled_to.setdefault(job, self._since or datetime.now(UTC))
            with contextlib.suppress(ApiError):  # The command's own status decides the result.
                for term in f"ended>={start.astimezone(UTC):%FT%TZ}", "state=RETRY_WAIT":
                    runs = client.list_runs(job, f"{term} child=any")
                    for run in reversed(list(islice(runs, POLLED_MAX))):
                        self.note(run)
                        self._polled_to[job] = max(self._polled_to[job], run.end_time or start)


def last_error(run: Run) -> str:
    """The newest error of a run or of its parts, as one line. Empty if there is none."""
    attempts = (each for each in reversed(run.attempts) if each.outcome is not _SNOOZED)
    errors = (each.error for each in attempts if each.error)
    return _words(next(errors, run.children.error if run.children else None))


def snoozes(run: Run) -> str:
    """How often a run has snoozed, and since when. Empty if it has not."""
    if not (count := run.snooze_count):
        return ""
    return f"{count} snooze{'s' * (count > 1)} since {shown_instant(run.first_snooze_time)}"


def error_fields(client: Client, job: Job, *, stale: bool) -> list[tuple[str, str]]:
    """Why the job's last run failed, and why a run waits for a retry, if they can be read."""
    fields = []
    if job.last_run_state is RunState.FAILED:
        with contextlib.suppress(ApiError), client._optional():
            run = client.get_run(job.last_run, stale_ok=stale, with_archived=True)
            fields.append(("last error", last_error(run) or run.state_reason))
    if job.active_run_count > job.deferred_run_count:
        with contextlib.suppress(ApiError), client._optional():
            for run in islice(client.list_runs(job.name, "state=RETRY_WAIT", stale_ok=stale), 1):
                retrying = "retrying", f"{run.name} after {last_error(run) or 'a failure'}"
                snoozed = "snoozed", f"{run.name}, {snoozes(run)}"
                fields.append(snoozed if run.snoozed else retrying)
    return fields


def begins(run: Run) -> list[int]:
    """The indexes at which attempt numbers restart from 1: 0, and after each manual retry."""
    restarts, after_refusals = [], []
    for at, (before, attempt) in enumerate(pairwise(run.attempts), start=1):
        if attempt.number > before.number or before.outcome is AttemptOutcome.RELEASED:
            continue
        is_repeated = attempt.number == before.number
        if is_repeated and before.error and before.error.kind == "arguments-invalid":
            after_refusals.append(at)
        elif not (is_repeated and before.outcome is _SNOOZED):
            restarts.append(at)
    # A refusal in a rolling deploy uses no attempt, so its number repeats without a manual retry.
    if (unexplained := run.hand_retry_count - len(restarts)) > 0:
        restarts += after_refusals[-unexplained:]
    return [0, *sorted(restarts)]


def _words(error: AttemptError | None) -> str:
    return ": ".join(filter(None, (error.kind, summary(error.message)))) if error else ""
