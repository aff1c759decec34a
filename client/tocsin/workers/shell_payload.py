"""The payload of the handler `shell`, and its encoding.

Both ends use it: the command line and the crontab import write it, the shell worker reads it. The
bytes are canonical (sorted keys, no blanks, UTF-8), so that importing the same crontab twice gives
the same payload and changes nothing. Nothing here runs a command or looks at the machine.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from tocsin._secret_names import NAME_RULE, is_secret_name
from tocsin.errors import TocsinError

HANDLER = "shell"
DEFAULT_SHELL = "/bin/sh"

ENV_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
USER_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@$-]{0,255}")
BACKGROUND = ("leave", "wait", "kill")
KILL_GRACE_MAX_S = 3600


class ShellPayloadError(TocsinError, ValueError):
    """A shell job's payload is invalid. The message names the field and what was expected.

    A worker should fail the run without a retry.
    """


@dataclass(frozen=True, slots=True)
class ShellPayload:
    """One shell command and its environment.

    Attributes:
        command: given to the shell as one text (`shell -c command`); not empty.
        shell: absolute path of the shell.
        env: variables that are set for the command, over those that the worker passes on; the
            worker's own TOCSIN_ variables win over both.
        stdin: text that the command can read; None is an empty input.
        cwd: absolute path of the folder to run in; None is the home of the worker's user, where
            cron runs a command too.
        user: the account to run as, which the worker must allow; None is the worker's own.
        secret_env: variables whose values are the worker's secrets, as variable: secret name.
        background: "leave", "wait" for or "kill" the processes that remain when the shell exits.
        kill_grace_s: seconds from SIGTERM to SIGKILL; None is the worker's default.

    Raises:
        ShellPayloadError: at construction, if a field is invalid.
    """

    command: str
    shell: str = DEFAULT_SHELL
    env: Mapping[str, str] = field(default_factory=dict)
    stdin: str | None = None
    cwd: str | None = None
    user: str | None = None
    secret_env: Mapping[str, str] = field(default_factory=dict)
    background: str = "leave"
    kill_grace_s: float | None = None

    def __post_init__(self) -> None:
        _check_text("command", self.command)
        if not self.command.strip():
            raise ShellPayloadError(f"command: got {self.command!r}, expected a command")
        _check_path("shell", self.shell)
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
            "secret_env": dict(self.secret_env) or None,
            "user": self.user,
        }
        value |= {key: part for key, part in newer.items() if part is not None}
        text = json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
        return text.encode()

    @classmethod
    def from_json_bytes(cls, payload: bytes) -> ShellPayload:
        """Reads a payload; `command` is required, the rest has the defaults of the class.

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
        return cls(**value)


_KEY_ORDER = tuple(each.name for each in fields(ShellPayload))
_KEYS = frozenset(_KEY_ORDER)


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
    return "nothing" if value is None else f"{type(value).__name__} {value!r}"[:60]


def _refuse_constant(name: str) -> Any:
    raise ValueError(f"{name} is not JSON")
