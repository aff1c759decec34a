"""Describes the triggered runs that are still failed."""

from __future__ import annotations

from datetime import UTC, datetime


def counted(count: int) -> str:
    return f"{count} triggered run{'s' * (count != 1)}"


def retry_command(job: str, first_time: datetime, *, current: bool) -> str:
    """The command that retries them, but no run that was dismissed before `first_time`."""
    since = first_time.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    command = f"tocsin run retry --job {job} --filter 'state=FAILED nominal=false ended>={since}'"
    return f"{command} --current" if current else command
