"""Suggests the name that a misspelt one stands for, and how to start a secured cluster."""

import contextlib
import difflib
import re
from collections.abc import Collection, Iterable
from dataclasses import replace
from itertools import islice

import click

from tocsin._transport import dev_folder
from tocsin._transport.channel import resolve
from tocsin.cli._complete import LOOKED_AT_MAX, TIMEOUT_S
from tocsin.cli._options import Settings
from tocsin.errors import ApiError, NotAllowed, NotFound, TocsinError, Unavailable
lazy from tocsin.client import Client

SUGGESTED_MAX = 3

# By reason, the metadata keys that can hold the missing name.
_KINDS = {"JOB_NOT_FOUND": ("job", "namespace"), "CALENDAR_NOT_FOUND": ("calendar",)}
_ROLE_IN_DEFAULT = re.compile(r"(viewer|operator|editor):default")


def add_hint(settings: Settings, error: Exception, arguments: Collection[str]) -> None:
    """Sets the hint of an error about a name, if the caller can see similar or deleted jobs."""
    if isinstance(error, NotFound) and (missing := _missing(error)):
        kind, name = missing
    elif isinstance(error, NotAllowed) and _ROLE_IN_DEFAULT.fullmatch(
        error.metadata.get("role", "")
    ):
        kind, name = "job", ""  # A team member probably left out the namespace.
    else:
        if type(error) is Unavailable and not error.hint and _is_secured(settings):
            error.hint = "is the cluster up? start each node with tocsin node --node ID -c FILE"
        return
    with (
        contextlib.suppress(TocsinError),
        replace(settings, timeout_s=TIMEOUT_S).client() as client,
    ):
        names = _names(client, kind, name)
        if kind == "calendar" and "calendar" not in arguments:
            # A job can use only the calendars of its own namespace.
            names = [each for each in names if each.partition("/")[0] == name.partition("/")[0]]
        if name:
            found = similar_names(name, names)
        else:
            bare = set(arguments)
            found = [each for each in names if each.partition("/")[2] in bare]
            found = [each for each in found if not each.startswith("default/")]
        if found:
            similar = " or ".join(found[:SUGGESTED_MAX])
            error.hint = f"did you mean {similar}?"
            error.metadata = {**error.metadata, "similar": similar}
        is_missing_job = kind == "job" and name and name not in names
        if is_missing_job and any(islice(client.job_history(name, stale_ok=True), 1)):
            deleted = f"it was deleted: see tocsin job history {name}"
            error.hint = f"{deleted}; or {error.hint}" if found else deleted


def reword_retry(ctx: click.Context, error: Exception, arguments: Iterable[str]) -> None:
    """Replaces the library's advice to pass `request_id` with what the command accepts."""
    if isinstance(error, ApiError) and error.request_id and error.hint:
        command = ctx.command
        for word in arguments:
            if isinstance(command, click.Group):
                command = command.get_command(ctx, word) or command
        advice = " before you retry"
        if any(param.name == "request_id" for param in command.params):
            advice = f", or retry with --request-id={error.request_id}"
        error.hint = error.hint.replace(f", or retry with request_id={error.request_id!r}", advice)


def _is_secured(settings: Settings) -> bool:
    """Whether the cluster needs credentials, and so is not one that `tocsin up` or `dev` starts."""
    try:
        file = resolve(settings.target, settings.credentials).credentials
    except TocsinError, OSError:
        return False
    return file is not None and not dev_folder.is_generated(file.path)


def job_names(client: Client, namespace: str) -> list[str]:
    """The names that a suggestion for a job in a namespace can choose from."""
    with contextlib.suppress(ApiError), client._optional():
        return _names(client, "job", f"{namespace}/")
    return []


def _missing(error: NotFound) -> tuple[str, str] | None:
    kinds = (kind for kind in _KINDS.get(error.reason, ()) if kind in error.metadata)
    return next(((kind, error.metadata[kind]) for kind in kinds), None)


def _names(client: Client, kind: str, name: str) -> list[str]:
    if kind == "calendar":
        return [each.name for each in islice(client.list_calendars(stale_ok=True), LOOKED_AT_MAX)]
    names = [job.name for job in islice(client.list_jobs(stale_ok=True), LOOKED_AT_MAX)]
    if kind != "job":
        return sorted({each.partition("/")[0] + "/" for each in names})
    if name and len(names) == LOOKED_AT_MAX:
        own = client.list_jobs(name.partition("/")[0], stale_ok=True)
        names += [job.name for job in islice(own, LOOKED_AT_MAX)]
    return list(dict.fromkeys(names))


def similar_names(name: str, names: list[str]) -> list[str]:
    """The names with the closest last part. A shared namespace makes no name similar."""

    def last(each: str) -> str:
        return each.removesuffix("/").rpartition("/")[2]

    others = [each for each in names if each != name]
    close = difflib.get_close_matches(last(name), set(map(last, others)), n=1, cutoff=0.7)
    found = [each for each in others if last(each) in close]
    namespace = name.partition("/")[0] + "/"
    return [each for each in found if each.startswith(namespace)] or found
