"""The result of reading a crontab."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from tocsin.errors import TocsinError
from tocsin.workers.shell_payload import ShellPayload

BLANKS = " \t"
NO_COMMAND = ("got no command", "write the command after the time fields")

# Notes that are printed once per import, not for each line.
DIFFERENCES_FROM_CRON = (
    "While a run is active, the next one waits and later occurrences are coalesced into it "
    "(overlap: queue_one); cron runs them concurrently.",
    "Occurrences missed during an outage get one late run (misfire: latest); cron skips them.",
    "Output is kept with the run; cron mails it.",
    "A command runs on a shell worker's host, as the worker's user unless the plan names one.",
    "Variables in /etc/environment are not set, though cron often loads them; copy those that "
    "commands need into the crontab.",
    "A command sees the time zone of the worker's host, not the schedule's; if they differ, set TZ "
    "in the crontab, or set it for the worker and run `tocsin worker shell --pass-env TZ`.",
    "A command is stopped if most nodes are down for longer than its lease; pass a --lease of at "
    "least twice the outage that it must survive.",
)


class CrontabError(TocsinError, ValueError):
    """An option is unusable for the whole crontab, such as an invalid time zone."""


class NotACrontab(CrontabError):
    """The text is something else, such as a log."""


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that the user should know about one line.

    Attributes:
        line_number: from 1.
        severity: a refused line is left out of the plan; a line with a warning stays in it.
        message: what was found, and why it matters.
        fix: what to write or pass instead.
    """

    line_number: int
    severity: Literal["refused", "warning"]
    message: str
    fix: str


@dataclass(frozen=True, slots=True)
class Entry:
    """One line that becomes a job.

    Attributes:
        line_number: from 1.
        job_name: the job's name in a first import, without a namespace. It has no argument.
        schedule: cron expression or nickname, one blank between fields.
        time_zone: IANA name; always stated, never the server's.
        command: as the shell gets it: up to the first plain percent sign, escaped ones restored.
        stdin: what the command can read, ending in a newline; None for nothing.
        env: the whole environment that the crontab gives, SHELL and PATH included.
        shell: absolute path.
        cwd: absolute path from HOME; None for the home of the worker's user.
        user: who runs it.
        original: the line as written.
        notes: what was decided for this line, for the plan.
        run_as: the user that the worker switches to; None for the worker's own.
        mails_successes: False if the line has cronie's option -n.
        line_digest: a hash of the whole line, which ended its job's name before 0.11.0.
    """

    line_number: int
    job_name: str
    schedule: str
    time_zone: str
    command: str
    stdin: str | None
    env: Mapping[str, str]
    shell: str
    cwd: str | None
    user: str
    original: str
    notes: tuple[str, ...]
    run_as: str | None = None
    mails_successes: bool = True
    line_digest: str = ""

    def payload(self) -> ShellPayload:
        """The payload of the job, for the handler `shell`."""
        return ShellPayload(
            command=self.command,
            shell=self.shell,
            env=self.env,
            stdin=self.stdin,
            cwd=self.cwd,
            user=self.run_as,
        )


@dataclass(frozen=True, slots=True)
class Plan:
    """What an import would do, in the order of the lines.

    Attributes:
        syntax_error: why Debian's cron would reject the whole text, or empty.
    """

    source_name: str
    entries: tuple[Entry, ...]
    problems: tuple[Problem, ...]
    syntax_error: str = ""

    @property
    def refused(self) -> tuple[Problem, ...]:
        return tuple(one for one in self.problems if one.severity == "refused")

    @property
    def warnings(self) -> tuple[Problem, ...]:
        return tuple(one for one in self.problems if one.severity == "warning")


class Refusal(Exception):
    """Raised to refuse one line. The reader turns it into a `Problem`."""

    def __init__(self, message: str, fix: str) -> None:
        self.message = message
        self.fix = fix
        super().__init__(message)


class Malformed(Refusal):
    """A line that cron rejects too."""
