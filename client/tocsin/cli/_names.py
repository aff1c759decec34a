"""What a name on the command line stands for, and whether there is such a thing.

One rule wherever a job is meant: a bare name is a job of the namespace `default`, and a namespace
is written with a slash at its end. What does not exist is an error, since an empty answer would
look like good news.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import click

from tocsin.errors import NotFound

if TYPE_CHECKING:
    from tocsin.client import Client

_RUN_PART = re.compile(r"[0-9]{8}T[0-9]{6}Z|(manual|after|event)-.+")


def check_run_name(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Lets a run's name pass, and tells those who name a job where its runs are."""
    if is_job(value):
        raise click.UsageError(
            f"{value} is a job, not a run; list its runs with: tocsin run list {value}", ctx
        )
    return value


def is_job(name: str) -> bool:
    """Whether a name that should be a run's is that of a job of `default`.

    Raises:
        click.UsageError: it is empty, as a variable of the shell may be.
    """
    if not name:
        raise click.UsageError("the run name is empty")
    part = name.removeprefix("default/")
    # A job may be called `default` itself, and then this is how its runs begin.
    return "/" not in part and (part == name or not _RUN_PART.fullmatch(part))


def parent_of(name: str) -> str:
    """The API's parent: `namespace/` means the namespace, a bare name a job of `default`."""
    if name.endswith("/"):
        return name.removesuffix("/")
    return name if not name or "/" in name else f"default/{name}"


def check_exists(client: Client, parent: str, *, stale: bool = False) -> None:
    """Asks for the job or the namespace that `parent` names; a deleted job counts by its runs.

    Raises:
        NotFound: there is no such job, or the namespace has neither jobs nor runs.
    """
    if not parent or next(iter(client.list_runs(parent, stale_ok=stale)), None) is not None:
        return
    if "/" in parent:
        client.get_job(parent, stale_ok=stale)
    else:
        check_namespace(client, parent, stale=stale)


def check_namespace(client: Client, namespace: str, *, stale: bool = False) -> None:
    """Raises NotFound if the namespace has no job."""
    if next(iter(client.list_jobs(namespace, stale_ok=stale)), None) is None:
        raise NotFound(
            f"no job in namespace {namespace}",
            reason="JOB_NOT_FOUND",
            hint="tocsin job list shows all jobs; tocsin job get shows one",
        )
