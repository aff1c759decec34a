"""What a handover needs from an importer: how to stop, restart and inspect an old job."""

import shlex
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta

# In a word of `OldJob.back`, this stands for the instant up to which Tocsin has handled the job's
# times, such as 2027-01-01T00:00:00Z. No real argument can contain a null character.
PAUSED_AT = "\0paused-at\0"
# In `OldJob.started`, this word stands for the last time that the old scheduler must run.
LAST_TIME = "\0last-time\0"
PROBE_TIMEOUT_S = 60

_ERROR_CHARS_MAX = 300

Command = Sequence[str]


@dataclass(frozen=True, kw_only=True)
class OldJob:
    """A job in the old scheduler.

    Attributes:
        stop: The commands that stop it. Each runs only if the previous one succeeded.
        started: A command that succeeds once the old scheduler has started LAST_TIME.
        back: The commands that start it again, without repeating a time that Tocsin ran.
        never_repeats: `back` never repeats a time, however long ago PAUSED_AT is.
        back_by_hand: What to do instead, if no command can start it.
        probe: Identifies it to the source's probe.
        delay: How long after a nominal time the old scheduler may take to start the run.
        combine: `stop` and `back` are one command each, which accepts several jobs. Its last word
            names this one. Use it for a command that is slow to start.
    """

    stop: Sequence[Command] = ()
    started: Command = ()
    back: Sequence[Command] = ()
    never_repeats: bool = False
    back_by_hand: str = "start it again in the old scheduler"
    probe: Mapping[str, str] = field(default_factory=dict)
    delay: timedelta = timedelta(seconds=10)
    combine: bool = False


@dataclass(frozen=True)
class OldState:
    """What the old scheduler reports about a job.

    Attributes:
        running: Whether it would still run the job. None if that cannot be determined.
        started_until: It has started no nominal time after this one. None if that is unknown.
    """

    running: bool | None
    detail: str
    started_until: datetime | None = None


class ProbeError(Exception):
    """The old scheduler's state cannot be read."""


# Takes the `OldJob.probe` of each job, and returns their states in that order. Changes nothing.
Probe = Callable[[Sequence[Mapping[str, str]]], Sequence[OldState]]


def output_of(command: Command) -> str:
    """Runs a probe's command and returns its output. Raises ProbeError."""
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=PROBE_TIMEOUT_S,
            check=False,
        )
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        raise ProbeError(f"cannot run {command[0]}: {reason}") from error
    except subprocess.TimeoutExpired:
        raise ProbeError(f"{command[0]} did not answer within {PROBE_TIMEOUT_S} s") from None
    if done.returncode:
        reason = " ".join(done.stderr.split())[:_ERROR_CHARS_MAX] or f"exit code {done.returncode}"
        raise ProbeError(f"{shlex.join(command[:2])} failed: {reason}")
    return done.stdout
