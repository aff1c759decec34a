"""Which user a command runs as, and which variables it gets."""

import fnmatch
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
lazy import pwd  # Windows has no such module.

from tocsin import _scripts
from tocsin.context import Context
from tocsin.errors import AttemptFailed
from tocsin.params import text_of
from tocsin.worker._capture._secrets import Secrets
from tocsin.workers.shell_payload import ShellPayload

# What every command inherits from the worker.
PASSED_ON = ("PATH", "HOME", "LANG", "USER", "LOGNAME")
DEFAULT_PATH = "/usr/local/bin:/usr/bin:/bin"

_PATTERN = re.compile(r"[A-Za-z_*][A-Za-z0-9_*]*")


@dataclass(frozen=True, kw_only=True)
class ShellPolicy:
    """What a worker offers to commands; see `create_shell_worker`."""

    pass_env: Sequence[str] = ()
    allow_users: Sequence[str] = ()
    secrets: Secrets = field(default_factory=Secrets)

    def __post_init__(self) -> None:
        if isinstance(self.pass_env, str) or isinstance(self.allow_users, str):
            raise TypeError("pass_env and allow_users must be lists, not strings")
        for pattern in self.pass_env:
            if not _PATTERN.fullmatch(pattern):
                raise ValueError(
                    f"cannot pass on {pattern!r}: expected one variable name, such as TZ or LC_*"
                )
        for name in self.allow_users:
            account = _lookup(name)
            if account is None:
                raise ValueError(f"cannot allow user {name!r}: there is no such user")
            if os.geteuid() not in (0, account.pw_uid):
                raise ValueError(f"cannot allow user {name!r}: the worker must run as root")

    def account(self, user: str | None) -> pwd.struct_passwd | None:
        """The account to switch to for a job's `user`; None to stay the worker's.

        Raises:
            AttemptFailed: kind `user-not-allowed`; retryable, as another worker may allow it.
        """
        if user is None and not self.allow_users:
            return None
        own = _own_name()
        name = user or own
        if name not in (self.allow_users or [own]):
            raise AttemptFailed(
                f"this worker does not run commands as {name}: change the job's user, or start "
                f"the worker as root with --allow-user {name}",
                kind="user-not-allowed",
            )
        if name == own:
            return None
        account = _lookup(name)
        if account is None:
            raise AttemptFailed(f"user {name} no longer exists", kind="user-not-allowed")
        return account

    def inherited(self, account: pwd.struct_passwd | None) -> dict[str, str]:
        """The variables that a command gets before the job's own."""
        env = {name: os.environ[name] for name in PASSED_ON if name in os.environ}
        for pattern in self.pass_env:
            for name in fnmatch.filter(os.environ, pattern):
                # The worker's own settings include its credentials.
                if name == pattern or not name.startswith("TOCSIN_"):
                    env[name] = os.environ[name]
        env.setdefault("PATH", DEFAULT_PATH)
        if account is not None:
            env.update(HOME=account.pw_dir, USER=account.pw_name, LOGNAME=account.pw_name)
        if not env.get("HOME"):
            own = _lookup(os.geteuid())
            env["HOME"] = directory_or_root(own.pw_dir if own else "/")
        if missing := [name for name in ("USER", "LOGNAME") if not env.get(name)]:
            env.update(dict.fromkeys(missing, _own_name()))
        return env


def environment(context: Context, payload: ShellPayload, base: Mapping[str, str]) -> dict[str, str]:
    """A command's variables: `base`, then the job's, then the attempt's. Later ones win."""
    shell = _scripts.program(words) if (words := shell_words(payload.shell))[1:] else words[0]
    # Python buffers output to a pipe, which would leave the log of a hung script empty.
    env = {"PYTHONUNBUFFERED": "1", **base, "SHELL": shell, **payload.env}
    return env | attempt_variables(context)


def shell_words(shell: str) -> list[str]:
    """A job's `shell` as a program and its arguments. The path of a program may contain spaces."""
    is_path = not _scripts.has_options(shell) or os.path.isfile(shell)
    return [shell] if is_path else shlex.split(shell)


def attempt_variables(context: Context) -> dict[str, str]:
    """The variables that describe an attempt, to a command or to a pod."""
    env: dict[str, str] = {}
    env.update(
        TOCSIN_RUN=context.run,
        TOCSIN_JOB=context.job,
        TOCSIN_ATTEMPT=str(context.attempt),
        TOCSIN_MAX_ATTEMPTS=str(context.max_attempts),
        TOCSIN_SNOOZE_COUNT=str(context.snooze_count),
        TOCSIN_IDEMPOTENCY_KEY=context.idempotency_key,
        TOCSIN_FENCING_TOKEN=str(context.fencing_token),
        TOCSIN_COVERS_COUNT=str(context.covers_count),
    )
    env.update(
        {f"TOCSIN_PARAM_{name.upper()}": text_of(value) for name, value in context.params.items()}
    )
    if context.part_count:
        env.update(
            TOCSIN_PART=context.part,
            TOCSIN_PART_INDEX=str(context.part_index),
            TOCSIN_PART_COUNT=str(context.part_count),
        )
    if context.host:
        env["TOCSIN_HOST"] = context.host
    if context.upstream_run:
        env["TOCSIN_UPSTREAM_RUN"] = context.upstream_run
    if context.span_traceparent or context.trigger_traceparent:
        env.update(TRACEPARENT=context.traceparent, TRACESTATE=context.tracestate)
    times = {
        "TOCSIN_NOMINAL_TIME": context.nominal_time,
        "TOCSIN_DUE_TIME": context.due_time,
        "TOCSIN_COVERS_FROM": context.covers_from,
        "TOCSIN_COVERS_TO": context.covers_to,
    }
    env.update({name: _rfc3339(value) for name, value in times.items() if value is not None})
    return env


def identity(account: pwd.struct_passwd) -> tuple[int, int, list[int]]:
    """An account's user ID, group ID and supplementary groups."""
    return account.pw_uid, account.pw_gid, os.getgrouplist(account.pw_name, account.pw_gid)


def directory_or_root(home: str) -> str:
    """System accounts often have a home that does not exist."""
    return home if Path(home).is_dir() else "/"


def _own_name() -> str:
    account = _lookup(os.geteuid())
    return account.pw_name if account else str(os.geteuid())


def _lookup(user: str | int) -> pwd.struct_passwd | None:
    try:
        return pwd.getpwnam(user) if isinstance(user, str) else pwd.getpwuid(user)
    except ImportError, KeyError:
        return None


def _rfc3339(value: datetime) -> str:
    return value.astimezone(UTC).isoformat().replace("+00:00", "Z")
