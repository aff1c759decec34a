"""Reads a crontab line by line."""

import re
import shlex
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType

from tocsin._job_masking import MASK, masked_command
from tocsin._scripts import PLAIN_SHELL
from tocsin.crontab._command import command_warnings, likely_user, split_stdin
from tocsin.crontab._machine import is_zone_name
from tocsin.crontab._names import (
    ALMOST_ASSIGNMENT,
    HASH_CHARS,
    LINE_HASH_CHARS,
    PREFIX_CHARS_MAX,
    Name,
    digest,
    is_prefix,
    program_slug,
    slugify,
)
from tocsin.crontab._plan import (
    BLANKS,
    NO_COMMAND,
    CrontabError,
    Entry,
    Malformed,
    NotACrontab,
    Plan,
    Problem,
    Refusal,
)
from tocsin.crontab._schedule import (
    checked_schedule,
    sixth_field,
    split_schedule,
)
from tocsin.workers.shell_mistakes import mistakes
from tocsin.workers.shell_payload import ENV_NAME, USER_NAME

# cron's PATH for a crontab that sets none. HOME, LOGNAME and USER are those of the
# user, and so the worker's own. Debian's cron has the first two folders, cronie the first four,
# and Ubuntu's cron all of them.
CRON_PATH = "/usr/bin:/bin:/usr/sbin:/sbin:/usr/local/bin:/usr/local/sbin:/snap/bin"

# A file is not a crontab if more lines than this, and most so far, do not resemble an entry.
FOREIGN_LINES_MAX = 100
LINES_MAX = 50_000
VARIABLES_MAX = 500  # Each entry has a copy.


def parse_crontab(
    text: str,
    *,
    system: bool,
    default_zone: str | None,
    worker_user: str,
    source_name: str,
    job_prefix: str | None = None,
    all_users: bool = False,
    is_command: Callable[[str], bool] | None = None,
) -> Plan:
    """Reads a crontab.

    Args:
        text: the whole file.
        system: whether each line names its user before the command (/etc/crontab, /etc/cron.d).
        default_zone: IANA name for lines without CRON_TZ; None if not known.
        worker_user: the user that the shell workers run as; lines of others are refused.
        source_name: the file's name; its last part begins every job name, so that a second import
            of the same file finds its jobs again wherever it was run from.
        job_prefix: begins every job name in place of source_name.
        all_users: with system, accept every user's lines and run each as its user.
        is_command: whether a word is an installed program; helps to notice a user field.

    Returns:
        The plan. Every line that is neither blank nor a comment is in it: as an entry, as a
        problem, or as part of the environment of entries below.

    Raises:
        CrontabError: default_zone or job_prefix cannot be used with any line, or the text is
            not a crontab.
    """
    if default_zone is not None and not is_zone_name(default_zone):
        raise CrontabError(f"got the time zone {default_zone!r}, expected {_ZONE_EXPECTED}")
    prefix = slugify(Path(source_name).name, PREFIX_CHARS_MAX) if job_prefix is None else job_prefix
    if not is_prefix(prefix):
        raise CrontabError(
            f"got the prefix {prefix!r}, expected 1 to {PREFIX_CHARS_MAX} of a-z 0-9 . _ -, "
            "beginning with a letter or digit"
        )
    reader = _Reader(
        system=system,
        default_zone=default_zone,
        worker_user=worker_user,
        prefix=prefix,
        all_users=system and all_users,
        is_command=is_command,
    )
    if "\n" not in text:
        text = text.replace("\r", "\r\n")  # Otherwise a first comment would hide every entry.
    if text.count("\n") > LINES_MAX:
        raise NotACrontab(f"{source_name} is not a crontab; the limit is {LINES_MAX:,} lines")
    lines = text.removeprefix("\ufeff").split("\n")
    reader.check_line_ends(lines)
    for line_number, line in enumerate(lines, start=1):
        reader.read(line_number, line.removesuffix("\r"))
        if reader.foreign_lines > max(FOREIGN_LINES_MAX, len(reader.entries)):
            raise NotACrontab(
                f"{source_name} is not a crontab: {reader.foreign_lines} of its first "
                f"{line_number} lines are neither entries nor variables"
            )
    problems = sorted(reader.problems, key=lambda problem: problem.line_number)
    return Plan(source_name, tuple(reader.entries), tuple(problems), reader.syntax_error)


_LIKE_ENTRY = re.compile(r"-?(?:@[A-Za-z]+|(?:[0-9*,/~-]+[ \t]+){3})")
_MAIL_OPTION = re.compile(r"^-n(?:[ \t]+|$)")
_PATHS = ("SHELL", "PATH", "HOME")
_CRON_SETTINGS = ("MAILTO", "MAILFROM", "CRON_TZ", "RANDOM_DELAY")
_ZONE_EXPECTED = "an IANA name such as Europe/Berlin or UTC"
# Control characters, and the surrogates that stand for invalid UTF-8. No payload can hold them.
_UNSTORABLE = re.compile("[\x00-\x08\x0a-\x1f\x7f\ud800-\udfff]")
# The two quotes of a name or value must match, and nothing may follow a quoted value.
_ASSIGNMENT = re.compile(
    r"""(?: "(?P<double_name>[^"=]+)" | '(?P<single_name>[^'=]+)' | (?P<name>[^\s"'=][^\s=]*) )
    [ \t]* = [ \t]*(?![ \t])
    (?: "(?P<double>[^"]*)" | '(?P<single>[^']*)' | (?P<plain>[^"'\s](?:.*[^ \t])?)? ) [ \t]*""",
    re.VERBOSE,
)


@dataclass(slots=True)
class _Reader:
    """The parser's state, including the variables that earlier lines have set."""

    system: bool
    default_zone: str | None
    worker_user: str
    prefix: str
    all_users: bool
    is_command: Callable[[str], bool] | None
    foreign_lines: int = 0
    syntax_error: str = ""
    entries: list[Entry] = field(default_factory=list)
    problems: list[Problem] = field(default_factory=list)
    env: dict[str, str] = field(default_factory=dict)
    zone_line: int = 0
    # The line number of each variable whose assignment was invalid. Later entries would run with
    # the wrong value, so they are refused until the variable is set again.
    unreadable: dict[str, int] = field(default_factory=dict)
    names_taken: dict[Name, int] = field(default_factory=dict)

    def check_line_ends(self, lines: list[str]) -> None:
        if any(line.endswith("\r") for line in lines):
            first = next(n for n, line in enumerate(lines, start=1) if line.endswith("\r"))
            self._warn(
                first,
                "lines end in a carriage return, which cron passes to the command; the import "
                "removes it",
                "convert the file to Unix line endings",
            )
        if lines[-1].strip(BLANKS) and not lines[-1].lstrip(BLANKS).startswith("#"):
            self._warn(
                len(lines),
                "the last line does not end in a newline, so cron ignores it, and Debian's cron "
                "the whole file; it is imported",
                "end the file with a newline, or delete the line",
            )
            self.syntax_error = "it does not end in a newline"

    def read(self, line_number: int, line: str) -> None:
        content = line.lstrip(BLANKS)
        if not content or content.startswith("#"):
            return
        try:
            if unstorable := _UNSTORABLE.search(content):
                raise Refusal(
                    f"got {unstorable[0]!r}, a control character or a byte that is not UTF-8",
                    "remove it, or save the file as UTF-8",
                )
            if assignment := _assignment(content):
                self._assign(line_number, *assignment)
            else:
                self._enter(line_number, line, content)
        except Refusal as refusal:
            if almost := ALMOST_ASSIGNMENT.match(content):
                self.unreadable[almost[1]] = line_number
            if isinstance(refusal, Malformed):
                self.syntax_error = self.syntax_error or f"line {line_number} is malformed"
            self.foreign_lines += not _LIKE_ENTRY.match(content)
            message = masked_command(refusal.message)  # It can quote a word of the command.
            self.problems.append(Problem(line_number, "refused", message, refusal.fix))

    def _warn(self, line_number: int, message: str, fix: str) -> None:
        self.problems.append(Problem(line_number, "warning", message, fix))

    # ---- NAME = value

    def _assign(self, line_number: int, name: str, value: str) -> None:
        if not ENV_NAME.fullmatch(name):
            raise Refusal(
                f"got the variable name {name!r}, which no shell can read",
                "use letters, digits and _ only, or delete the line",
            )
        if name in ("LOGNAME", "USER"):
            # cron sets both itself after reading the crontab.
            self._warn(
                line_number,
                f"{name} is always the user that runs the command; cron ignores this line too",
                "delete the line",
            )
            return
        if len(self.env) >= VARIABLES_MAX and name not in self.env:
            raise Refusal(f"the limit is {VARIABLES_MAX} variables", "set them in a script")
        self._check_setting(name, value)
        self._remark_on_setting(line_number, name, value)
        self.env[name] = value
        self.unreadable.pop(name, None)
        if name == "CRON_TZ":
            self.zone_line = line_number

    def _check_setting(self, name: str, value: str) -> None:
        if name in ("SHELL", "HOME") and not value.startswith("/"):
            raise Refusal(
                f"got {name}={value!r}, expected an absolute path",
                f"write {name}=/... with the full path",
            )
        if name == "CRON_TZ" and value and not is_zone_name(value):
            raise Refusal(
                f"got CRON_TZ={value!r}, expected {_ZONE_EXPECTED}",
                "write CRON_TZ=Region/City",
            )

    def _remark_on_setting(self, line_number: int, name: str, value: str) -> None:
        if name == "MAILTO" and value:
            self._warn(
                line_number,
                f"no mail is sent to {value}; the output is kept with each run instead",
                "read it with `tocsin logs`, or mail it with a subscription to the event succeeded",
            )
        elif name == "TZ":
            self._warn(
                line_number,
                "TZ is passed to the commands but does not affect their schedules, as in cron",
                "write CRON_TZ= to set the time zone of the schedules below",
            )
        elif name == "CRON_TZ" and value and _zone_key(value) != _zone_key(self.default_zone):
            self._warn(
                line_number,
                f"the lines below are scheduled in {value}, as in cronie; Debian's cron ignores "
                "CRON_TZ and uses the machine's zone",
                "if this crontab is from Debian or Ubuntu, delete this line to keep its times",
            )
        elif name == "RANDOM_DELAY" and value.strip("0"):
            self._warn(
                line_number,
                "RANDOM_DELAY is ignored; runs are due at their scheduled time",
                "stagger the minutes of the schedules, or delete this line",
            )

    # ---- schedule command

    def _enter(self, line_number: int, original: str, content: str) -> None:
        notes: list[str] = []
        if almost := ALMOST_ASSIGNMENT.match(content):
            raise Refusal(
                f"got a value of {almost[1]} with an unclosed quote, or text after the closing "
                "quote",
                f"quote the whole value of {almost[1]} once, or not at all",
            )
        if content.startswith("-"):
            content = content[1:]
            notes.append("the leading '-' only disables cron's logging and is ignored")
        fields, rest = split_schedule(content)
        time_zone, zone_note = self._time_zone()
        column, raw_command = self._split_user(line_number, rest)
        if fields[0] == "@reboot":
            options = self._on_start(column.strip(BLANKS), raw_command)
            first = "export the variables, and " if options[0] == "--pass-env" else ""
            is_masked = masked_command(raw_command) != raw_command
            restore = f", with the line's own text in place of {MASK}" if is_masked else ""
            raise Refusal(
                "@reboot is not supported: a cluster has no single boot time",
                f"{first}add to your worker's options{restore}: "
                f"tocsin worker shell {shlex.join(options)}",
            )
        schedule = checked_schedule(fields, column, raw_command, time_zone)
        user = self._checked_user(column)
        if self.unreadable:
            name, broken_line = next(iter(self.unreadable.items()))
            raise Refusal(
                f"{name} on line {broken_line} is invalid, and this line depends on it",
                f"correct line {broken_line}",
            )
        if time_zone is None:
            raise Refusal(
                "no CRON_TZ is set above this line, and this machine's time zone is unknown",
                "pass --tz with an IANA name such as Europe/Berlin, or write CRON_TZ= above",
            )
        command, stdin = split_stdin(raw_command)
        if option := _MAIL_OPTION.match(command):
            command = command[option.end() :]
            notes.append("-n only limits cronie's mail to failures and is left out")
        if not command.strip():
            raise Refusal(*NO_COMMAND)
        if command.startswith("-"):
            self._warn(
                line_number,
                "the command begins with -, which the shell reads as an option",
                "remove the option",
            )
        if len(fields) == 5 and (word := sixth_field(command)):
            self._warn(
                line_number,
                f"the command begins with {word}, which looks like a sixth time field; a crontab "
                f"has five, so the schedule is {schedule} and the command will probably fail",
                "leave out the seconds, or use `tocsin job create --cron` (for Quartz, with "
                "--cron-dialect quartz)",
            )
        for message, fix in command_warnings(raw_command):
            self._warn(line_number, message, fix)
        members = {"command": command, "shell": self.env.get("SHELL", PLAIN_SHELL)}
        for each in mistakes(members, use_bash="write SHELL=/bin/bash above this line"):
            self._warn(line_number, each.message, each.fix)
        if self.all_users:
            notes.append(f"runs as {user}")
        home = self.env.get("HOME")
        if home is not None:
            notes.append(f"runs in {home}, from HOME")
        # Other settings and --tz are left out: changing those changes the job, and makes no other.
        identity = self.env.get("CRON_TZ", ""), schedule, user if self.system else ""
        self.entries.append(
            Entry(
                line_number=line_number,
                job_name=self._job_name(identity, command),
                schedule=schedule,
                time_zone=time_zone,
                command=command,
                stdin=stdin,
                env=MappingProxyType({"PATH": CRON_PATH, "SHELL": PLAIN_SHELL, **self.env}),
                shell=self.env.get("SHELL", PLAIN_SHELL),
                cwd=home,
                user=user,
                original=original,
                notes=(zone_note, *notes),
                run_as=user if self.all_users else None,
                mails_successes=option is None,
                line_digest=digest(*identity, raw_command)[:LINE_HASH_CHARS],
            )
        )

    def _on_start(self, user: str, raw_command: str) -> list[str]:
        """The worker's options that run a line with its user, variables, shell and input."""
        command, stdin = split_stdin(masked_command(raw_command))
        command = _MAIL_OPTION.sub("", command)
        if not command.strip():
            raise Refusal(*NO_COMMAND)
        # Other values can be secrets, which belong neither in the plan nor in a process list.
        paths = [f"{name}={self.env[name]}" for name in _PATHS if name in self.env]
        others = [name for name in self.env if name not in (*_PATHS, *_CRON_SETTINGS)]
        if paths or stdin:
            shell = self.env.get("SHELL", PLAIN_SHELL)
            command = shlex.join(["env", *paths, shell, "-c", command])
        if stdin:
            lines = stdin.removesuffix("\n").split("\n")
            command = f'printf "%s\\n" {shlex.join(lines)} | {command}'
        if "HOME" in self.env:
            command = f"cd {shlex.quote(self.env['HOME'])} && {command}"
        options = [word for name in others for word in ("--pass-env", name)]
        if self.all_users or user not in ("", self.worker_user):
            return [*options, "--allow-user", user, "--on-start-as", user, command]
        return [*options, "--on-start", command]

    def _split_user(self, line_number: int, rest: str) -> tuple[str, str]:
        """Splits off the user column, with its trailing blanks. A user's crontab has none."""
        if self.system:
            user = re.split(r"[ \t]", rest, maxsplit=1)[0]
            if not user.startswith("*") and ("/" in user or "=" in user):
                raise Refusal(
                    f"got {user!r}, expected the user name that a system crontab requires",
                    "write the user before the command, or leave out --system for a user's crontab",
                )
            command = rest[len(user) :].lstrip(BLANKS)
            return rest[: len(rest) - len(command)], command
        if word := likely_user(rest, self.is_command):
            self._warn(
                line_number,
                f"the command begins with the word {word}, which looks like a user",
                "pass --system if this is a system crontab",
            )
        return "", rest

    def _checked_user(self, column: str) -> str:
        if not self.system:
            return self.worker_user
        user = column.strip(BLANKS)
        if self.all_users and not USER_NAME.fullmatch(user):
            raise Refusal(
                f"got {user!r}, expected a user name", "write the user before the command"
            )
        if not self.all_users and user != self.worker_user:
            raise Refusal(
                f"runs as {user}, but the worker's user is {self.worker_user}",
                f"pass --user {user} if the shell workers run as {user}; or --all-users to run "
                "each line as its own user",
            )
        return user

    def _time_zone(self) -> tuple[str | None, str]:
        """The zone of the line being read, and the note that says where it is from."""
        explicit = self.env.get("CRON_TZ")
        if explicit:
            return explicit, f"time zone {explicit} from CRON_TZ on line {self.zone_line}"
        return self.default_zone, f"time zone {self.default_zone}, without CRON_TZ"

    def _job_name(self, identity: tuple[str, ...], command: str) -> str:
        """The name for a first import. Lines with the same program and identity are numbered."""
        program = program_slug(command)
        name = Name(f"{self.prefix}-{program}", digest(program, *identity)[:HASH_CHARS])
        count = self.names_taken[name] = self.names_taken.get(name, 0) + 1
        return str(name._replace(number=count))


# ---- the parts of a line


def _assignment(content: str) -> tuple[str, str] | None:
    """Name and value, if cron reads the line as an assignment; there is no expansion in values."""
    found = _ASSIGNMENT.fullmatch(content)
    if found is None:
        return None
    name = found["name"] or found["double_name"] or found["single_name"]
    return name, found["double"] or found["single"] or found["plain"] or ""


def _zone_key(zone: str | None) -> str:
    return (zone or "").lower().removeprefix("etc/")
