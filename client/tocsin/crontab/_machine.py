"""Looks up the time zone, users and commands of this machine."""

import getpass
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from functools import lru_cache
from pathlib import Path

from tocsin.crontab._plan import Plan, Problem

_PROGRAM = re.compile(r"(?:^|&&|[;|])\s*([A-Za-z][\w.+-]*)(?=[\s;|&]|$)")
_BUILTINS = frozenset({"cd", "echo", "false", "kill", "printf", "pwd", "test", "true"})
_ZONE_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_+-]*(?:/[A-Za-z0-9_+-]+)*")


def is_zone_name(name: str) -> bool:
    """Whether text has the form of an IANA time zone name; the server knows which ones exist."""
    return len(name) <= 64 and _ZONE_NAME.fullmatch(name) is not None


def machine_zone(env: Mapping[str, str] = os.environ, etc: Path = Path("/etc")) -> str | None:
    """The IANA name of this machine's time zone, or None if it cannot be determined.

    TZ decides where it is set, as for every program; then the link /etc/localtime, which is what
    the C library and so cron reads; then the name in /etc/timezone.
    """
    if "TZ" in env:
        zone = env["TZ"].removeprefix(":")
        return _zone_of_path(zone) if zone.startswith("/") else _zone_or_none(zone or "UTC")
    try:
        linked = _zone_of_path(os.readlink(etc / "localtime"))
        if linked is not None:
            return linked
    except OSError:
        pass  # not a symlink, so the zone's name is unknown
    try:
        return _zone_or_none((etc / "timezone").read_text(encoding="utf-8").strip())
    except OSError, UnicodeDecodeError:
        return None


def _zone_of_path(path: str) -> str | None:
    _, found, zone = path.partition("zoneinfo/")
    return _zone_or_none(zone.removeprefix("posix/")) if found else None


def _zone_or_none(zone: str) -> str | None:
    return zone if is_zone_name(zone) else None


def is_command(word: str) -> bool:
    return bool(shutil.which(word) or shutil.which(word, path="/usr/sbin:/sbin"))


def is_user(name: str) -> bool:
    return os.path.expanduser(f"~{name}") != f"~{name}"


def current_user() -> str:
    """The user's name, or the user id if it has no account, as in many containers."""
    try:
        return getpass.getuser()
    except OSError:
        return str(os.geteuid())


def path_problems(plan: Plan) -> Iterator[Problem]:
    """Warns about programs that this machine has only outside the PATH of their job."""
    which = lru_cache(maxsize=None)(shutil.which)
    for entry in plan.entries:
        for name in sorted(set(_PROGRAM.findall(entry.command)) - _BUILTINS):
            if (found := which(name)) and not which(name, path=entry.env["PATH"]):
                yield Problem(
                    entry.line_number,
                    "warning",
                    f"{name} is {found} on this machine, which is outside the job's PATH",
                    "write the full path, or set PATH in the crontab",
                )


def insecure_reason(path: Path) -> str:
    """Why Debian's cron ignores a file in /etc/cron.d, whatever it contains; or empty."""
    if not _is_roots(path.parent):
        return ""  # a copy, whose owners and modes say nothing about the original
    if not _is_roots(path):
        return "root does not own it"
    return "its group or others can write to it" if path.stat().st_mode & 0o022 else ""


def _is_roots(path: Path) -> bool:
    return os.name == "posix" and path.lstat().st_uid == path.stat().st_uid == 0
