"""The payload of the handler `shell`, and its encoding.

Both ends use it: the command line and the crontab import write it, the shell worker reads it. The
bytes are canonical (sorted keys, no blanks, UTF-8), so that importing the same crontab twice gives
the same payload and changes nothing. Nothing here runs a command or looks at the machine.
"""

import functools
import json
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from tocsin import _scripts
from tocsin._secret_names import NAME_RULE, is_secret_name
from tocsin._urls import without_passwords
from tocsin.errors import SNOOZE_MAX_S, SNOOZE_MIN_S, TocsinError

HANDLER = _scripts.HANDLER
DEFAULT_SHELL = _scripts.PLAIN_SHELL  # of a stored payload that names none

ENV_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
USER_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@$-]{0,255}")
BACKGROUND = ("leave", "wait", "kill")
KILL_GRACE_MAX_S = 3600
SNOOZE_EXIT_CODE = 75  # EX_TEMPFAIL


class ShellPayloadError(TocsinError, ValueError):
    """A shell job's payload is invalid. The message names the field and what was expected.

    A worker should fail the run without a retry.
    """


class _NotGiven(str):
    """The value of `shell` if the caller gives none."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class ShellPayload:
    """One shell command and its environment.

    Attributes:
        command: given to the shell as one text (`shell -c command`); not empty.
        shell: absolute path of the shell, and any options. Without it, a `#!` line counts,
            and any other command stops at its first failed step or pipe.
        env: variables that are set for the command, over those that the worker passes on; the
            worker's own TOCSIN_ variables win over both.
        stdin: text that the command can read; None is an empty input.
        cwd: absolute path of the folder to run in; None is the home of the worker's user, where
            cron runs a command too.
        user: the account to run as, which the worker must allow; None is the worker's own.
        secret_env: variables whose values are the worker's secrets, as variable: secret name.
        background: "leave", "wait" for or "kill" the processes that remain when the shell exits.
        kill_grace_s: seconds from SIGTERM to SIGKILL; None is the worker's default.
        shebang: whether the interpreter on the command's `#!` line runs it, in place of `shell`.
            By default it does, if there is such a line and no `shell` is given. The value is 2
            for a line with a comment or a path from `.`.
        snooze_s: seconds that the run snoozes if the command exits with `snooze_exit_code`; with
            None, that is a failure like any other.
        snooze_exit_code: 1 to 255; None is 75.
        parts_command: prints the names of each run's parts, one per line or as a JSON array.

    Raises:
        ShellPayloadError: at construction, if a field is invalid.
    """

    command: str
    shell: str = _NotGiven(DEFAULT_SHELL)
    env: Mapping[str, str] = field(default_factory=dict)
    stdin: str | None = None
    cwd: str | None = None
    user: str | None = None
    secret_env: Mapping[str, str] = field(default_factory=dict)
    background: str = "leave"
    kill_grace_s: float | None = None
    shebang: int | None = None
    snooze_s: float | None = None
    snooze_exit_code: int | None = None
    parts_command: str | None = None

    def __post_init__(self) -> None:
        _check_text("command", self.command)
        if not self.command.strip():
            raise ShellPayloadError(f"command: got {self.command!r}, expected a command")
        self._settle_interpreter()
        self._check_snooze()
        if self.parts_command is not None:
            _check_parts_command(self.parts_command)
        _check_variables("env", self.env)
        _check_variables("secret_env", self.secret_env)
        for name, secret in self.secret_env.items():
            if not is_secret_name(secret):  # not quoted, in case it is the value itself
                raise ShellPayloadError(f"secret_env.{name}: expected {NAME_RULE}")
            if name in self.env:
                raise ShellPayloadError(f"secret_env.{name}: this variable is also set in env")
        if self.stdin is not None:
            _check_text("stdin", self.stdin, null_allowed=True)
        if self.cwd is not None:
            _check_path("cwd", self.cwd)
        if self.user is not None and not (
            isinstance(self.user, str) and USER_NAME.fullmatch(self.user)
        ):
            raise ShellPayloadError(f"user: got {_kind(self.user)}, expected a user name")
        if self.background not in BACKGROUND:
            raise ShellPayloadError(
                f"background: got {_kind(self.background)}, expected leave, wait or kill"
            )
        grace = self.kill_grace_s
        if grace is not None and not (
            type(grace) in (int, float) and 0 <= grace <= KILL_GRACE_MAX_S
        ):
            raise ShellPayloadError(
                f"kill_grace_s: got {_kind(grace)}, expected 0 to {KILL_GRACE_MAX_S} seconds"
            )

    def _check_snooze(self) -> None:
        delay, code = self.snooze_s, self.snooze_exit_code
        if delay is not None and not (
            type(delay) in (int, float) and SNOOZE_MIN_S <= delay <= SNOOZE_MAX_S
        ):
            raise ShellPayloadError(f"snooze_s: got {_kind(delay)}, expected 1 second to 31 days")
        if code is not None and not (type(code) is int and 1 <= code <= 255):
            raise ShellPayloadError(f"snooze_exit_code: got {_kind(code)}, expected 1 to 255")
        if code is not None and delay is None:
            raise ShellPayloadError("snooze_exit_code: also set snooze, the delay")

    def _settle_interpreter(self) -> None:
        _check_path("shell", self.shell)
        limit, needed = _scripts.LINE_CHARS_MAX, _scripts.shebang_for(self.command)
        if self.shebang is None:
            object.__setattr__(self, "shebang", isinstance(self.shell, _NotGiven) and needed)
        if isinstance(self.shell, _NotGiven):
            object.__setattr__(self, "shell", _scripts.default_shell(self.command))
        if not _scripts.is_shebang(self.shebang):
            raise ShellPayloadError(
                f"shebang: got {_kind(self.shebang)}, expected true, false or 2"
            )
        has_line = _scripts.interpreter(self.command, self.shebang)
        if self.shebang and (not has_line or self.shell != DEFAULT_SHELL):
            raise ShellPayloadError("shebang: needs a command with a #! line, and no shell")
        if self.shebang and len(self.command.lstrip(_scripts.BLANKS).partition("\n")[0]) > limit:
            raise ShellPayloadError(f"command: the #! line is longer than {limit} characters")
        if len(self.shell) > limit:
            raise ShellPayloadError(f"shell: is longer than {limit} characters")
        _check_words(self.shell)

    def to_json_bytes(self) -> bytes:
        """The canonical bytes; equal payloads give equal bytes."""
        value: dict[str, Any] = {
            "command": self.command,
            "cwd": self.cwd,
            "env": dict(self.env),
            "shell": self.shell,
            "stdin": self.stdin,
        }
        # Older workers refuse unknown keys, so these are omitted at their defaults.
        newer = {
            "background": None if self.background == "leave" else self.background,
            "kill_grace_s": None if self.kill_grace_s is None else float(self.kill_grace_s),
            "parts_command": self.parts_command,
            "secret_env": dict(self.secret_env) or None,
            "shebang": self.shebang or None,
            "snooze_exit_code": self.snooze_exit_code,
            "snooze_s": None if self.snooze_s is None else float(self.snooze_s),
            "user": self.user,
        }
        value |= {key: part for key, part in newer.items() if part is not None}
        return _scripts.encode(value)

    @classmethod
    def from_json_bytes(cls, payload: bytes) -> ShellPayload:
        """Reads a payload; `command` is required, and by default it runs in /bin/sh.

        Raises:
            ShellPayloadError: it is not JSON, has unknown keys, or a field is invalid.
        """
        try:
            value = json.loads(payload.decode(), parse_constant=_refuse_constant)
        except (ValueError, RecursionError) as error:
            raise ShellPayloadError(f"got bytes that are not JSON ({error})") from error
        if not isinstance(value, dict):
            raise ShellPayloadError(f"got {_kind(value)}, expected an object with a command")
        unknown = sorted(value.keys() - _KEYS)
        if unknown:
            raise ShellPayloadError(f"got the key {unknown[0]!r}, expected {', '.join(_KEY_ORDER)}")
        if "command" not in value:
            raise ShellPayloadError("command: got nothing, expected a command")
        return cls(**{"shell": DEFAULT_SHELL, **value})


_KEY_ORDER = tuple(each.name for each in fields(ShellPayload))
_KEYS = frozenset(_KEY_ORDER)


@functools.lru_cache(maxsize=64)  # Splitting is slow, and nearly all jobs have the same shell.
def _check_words(shell: str) -> None:
    try:
        shlex.split(shell if _scripts.has_options(shell) else "")
    except ValueError as error:
        raise ShellPayloadError(f"shell: cannot be split into words ({error})") from None


def _check_parts_command(text: str) -> None:
    try:
        ShellPayload(text)
    except ShellPayloadError as error:
        raise ShellPayloadError(f"parts_{error}") from None
    # Such a command would list no parts, so every run would succeed without doing anything.
    if all(line.lstrip(_scripts.BLANKS)[:1] in ("", "#") for line in text.split("\n")):
        raise ShellPayloadError(
            "parts_command: has only comments; in YAML, keep its lines apart with | instead of >"
        )


def _check_variables(key: str, variables: object) -> None:
    if not isinstance(variables, Mapping):
        raise ShellPayloadError(f"{key}: got {_kind(variables)}, expected a mapping of names")
    for name, value in variables.items():
        if not isinstance(name, str) or not ENV_NAME.fullmatch(name):
            raise ShellPayloadError(
                f"{key}: got the name {name!r}, expected letters, digits and _, not starting "
                "with a digit"
            )
        _check_text(f"{key}.{name}", value)


def _check_text(name: str, value: object, *, null_allowed: bool = False) -> None:
    if not isinstance(value, str):
        raise ShellPayloadError(f"{name}: got {_kind(value)}, expected text")
    # A process takes no NUL in its arguments or environment; a lone surrogate has no UTF-8.
    if "\0" in value and not null_allowed:
        raise ShellPayloadError(f"{name}: must not contain a NUL character")
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise ShellPayloadError(f"{name}: cannot be encoded as UTF-8 ({error})") from error


def _check_path(name: str, value: object) -> None:
    _check_text(name, value)
    if not str(value).startswith("/"):
        raise ShellPayloadError(f"{name}: got {value!r}, expected an absolute path")


def _kind(value: object) -> str:
    if value is None:
        return "nothing"
    return without_passwords(f"{type(value).__name__} {value!r}")[:60]


def _refuse_constant(name: str) -> Any:
    raise ValueError(f"{name} is not JSON")
