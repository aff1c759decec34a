"""Resolves job, run and namespace names on the command line, and checks that they exist.

A bare name is a job in the namespace `default`, or in the only one that the credential allows. A
namespace ends in a slash. A name that does not exist is an error, because an empty result would
look like good news.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager

import click

from tocsin._named import names_in, no_job_in
from tocsin.errors import ApiError, NotAllowed, NotFound
lazy from tocsin.client import Client
lazy from tocsin.types import Run

_JOB_PART = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_JOB_NAME = re.compile(rf"({_JOB_PART.pattern}/)?{_JOB_PART.pattern}")
_RUN_PART = re.compile(r"[0-9]{8}T[0-9]{6}Z([~@].+)?|(manual|after|event|delay)-.+")


def may_be_job(name: str) -> bool:
    """Whether `resolve_run` has to ask the cluster about this name."""
    return is_job(name) or bool(_JOB_PART.fullmatch(name.partition("/")[2]))


def resolve_run(
    client: Client,
    name: str,
    *,
    key: str | None = None,
    stale: bool = False,
    archived: bool = False,
) -> str:
    """A run's name unchanged, or the name of a job's newest run, with `key` if given.

    With `archived`, the caller reads history, so the next run of a fixed delay is the last choice.

    Raises:
        NotFound: there is no such job, or it has no runs.
    """
    if key is not None:
        return client.get_by_key(name, key, stale_ok=stale, with_archived=archived).name
    if not may_be_job(name):
        return name
    if _RUN_PART.fullmatch(name.partition("/")[2]):  # ops/manual-backup could be either
        try:
            return client.get_run(name, stale_ok=stale, with_archived=archived).name
        except (NotAllowed, NotFound) as error:
            try:
                client.get_job(name, stale_ok=stale)
            except NotAllowed, NotFound:
                raise error from None
    job = client._parent_of(name)
    runs = iter(client.list_runs(job, stale_ok=stale, with_archived=archived))
    for run in runs:
        is_next_time = archived and (run.cause, run.state) == ("FIXED_DELAY", "PENDING")
        return (next(runs, run) if is_next_time else run).name
    client.get_job(job, stale_ok=stale)
    raise NotFound(
        f"job {job} has no runs",
        reason="RUN_NOT_FOUND",
        hint=f"start one with tocsin job trigger {job}",
    )


def read_run(client: Client, name: str, *, key: str | None = None, stale: bool = False) -> Run:
    """The run that `resolve_run` names, from memory or the archive."""
    if key is not None:
        return client.get_by_key(name, key, stale_ok=stale, with_archived=True)
    name = resolve_run(client, name, stale=stale, archived=True)
    return client.get_run(name, stale_ok=stale, with_archived=True)


def refuse_parent(run: Run) -> Run:
    """The run, unless it is a parent, which has no output or log of its own."""
    if run.children is not None:
        hint = f"list them with tocsin run list --parent {run.name}"
        if failed := run.children.failed:
            hint = f"read a failed one with tocsin logs {run.name}@{failed[0]}, or {hint}"
        raise NotFound(
            f"{run.name} has no output of its own; each of its parts or hosts has one",
            reason="RUN_NOT_FOUND",
            hint=hint,
        )
    return run


def is_job(name: str) -> bool:
    """Whether a name given in place of a run name is bare, or that of a job in `default`.

    Raises:
        click.UsageError: the name is empty, as with an unset shell variable.
    """
    if not name:
        raise click.UsageError("the run name is empty")
    part = name.removeprefix("default/")
    # `default/X` is a run of a job called `default` if X looks like a run ID.
    return "/" not in part and (part == name or not _RUN_PART.fullmatch(part))


def check_exists(client: Client, parent: str, *, terms: str = "", stale: bool = False) -> None:
    """Checks that `parent` and the jobs in `terms` exist. A deleted job with runs counts.

    Raises:
        NotFound: there is no such job, or the namespace has neither jobs nor runs.
    """
    check_filter(client, terms)
    with suggesting_namespace(client, parent, stale=stale):
        if not parent or next(iter(client.list_runs(parent, stale_ok=stale)), None) is not None:
            return
        if "/" in parent:
            client.get_job(parent, stale_ok=stale)
        else:
            check_namespace(client, parent, stale=stale)


def check_filter(client: Client, terms: str) -> None:
    """Checks that the jobs which a filter of runs names exist. The cluster judges its syntax."""
    for name in filter(_JOB_NAME.fullmatch, names_in(terms, "job")):
        check_exists(client, client._parent_of(name))


@contextmanager
def suggesting_namespace(client: Client, parent: str, *, stale: bool = False) -> Iterator[None]:
    """Extends an error about a job if the caller can see a namespace of the same name."""
    try:
        yield
    except (NotAllowed, NotFound) as error:
        namespace, _, name = parent.partition("/")
        if name and namespace in ("default", name) and _has_jobs(client, name, stale=stale):
            error.message += f"; for the namespace, write {name}/"
        raise


def _has_jobs(client: Client, namespace: str, *, stale: bool) -> bool:
    try:
        check_namespace(client, namespace, stale=stale)
    except ApiError:
        return False
    return True


def check_namespace(client: Client, namespace: str, *, stale: bool = False) -> None:
    """Raises NotFound if the namespace has no job."""
    if next(iter(client.list_jobs(namespace, stale_ok=stale)), None) is None:
        raise no_job_in(namespace)
