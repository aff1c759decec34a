"""A hint for a `--key` that was meant as the value in a job's concurrency key."""

import shlex

from tocsin.cli import _output
from tocsin.errors import ApiError
lazy from tocsin.client import Client


def suggest_param(client: Client, name: str, key: str, *, stale: bool = False) -> None:
    """Call this when no run of `name`, which may be a job, has this key."""
    try:
        job = client.get_job(name, stale_ok=stale)
    except ApiError:
        return
    _, _, placeholder = job.concurrency_key.partition("{{param.")
    if param := placeholder.removesuffix("}}"):
        _output.note(
            "hint: --key means a trigger's key; to list the runs of a concurrency key, run: "
            f"tocsin run list {job.name} --param {shlex.quote(f'{param}={key}')}"
        )
