"""Decides which job a bare name in `after` means.

The API reads it as a job in `default`, and existing definitions rely on that. Where no such job
exists, it means the job of that name in the dependent job's own namespace.
"""

import functools
from collections.abc import Callable, Sequence, Set
from dataclasses import replace

from tocsin._specs.job_documents import Document, comes_after
from tocsin.errors import InvalidArgument, NotAllowed, NotFound
from tocsin.types import After, Job
lazy from tocsin.client import Client


class Upstreams:
    """Writes out the namespaces of bare names. It asks the cluster only about jobs that have some.

    Args:
        names: The full names of jobs that are about to be stored.
    """

    def __init__(
        self, client: Client, warn: Callable[[str], None], names: Set[str] = frozenset()
    ) -> None:
        self._client, self._warn, self._names = client, warn, names
        self._stored = functools.cache(self._get)

    def of_job(self, job: Job) -> Job:
        if not has_bare_names(job):
            return job
        after = [each if isinstance(each, After) else After(each) for each in job.after]
        return replace(job, after=[replace(each, job=self._full(job, each.job)) for each in after])

    def _full(self, job: Job, name: str) -> str:
        if "/" in name:
            return name
        own, default = f"{job.name.partition('/')[0]}/{name}", f"default/{name}"
        stored = self._stored(job.name)
        before = comes_after(stored) if stored else []
        if own in before and default not in before:
            return own  # a new job in `default` must not take over the dependency
        has_own = own != job.name and self._exists(own)
        if default not in before and not self._exists(default):
            return default if own == job.name else own
        if has_own:
            self._warn(f"{job.name} runs after {default}, not {own}; write the full name")
        return default

    def _exists(self, name: str) -> bool:
        return name in self._names or self._stored(name) is not None

    def _get(self, name: str) -> Job | None:
        try:
            return self._client.get_job(name)
        except NotFound, NotAllowed, InvalidArgument:
            return None


def has_bare_names(job: Job) -> bool:
    if not job.after or job.name.rpartition("/")[0] in ("", "default"):
        return False
    return any("/" not in (each if isinstance(each, str) else each.job) for each in job.after)


def resolved(
    client: Client, documents: Sequence[Document], warn: Callable[[str], None]
) -> list[Document]:
    """The documents with full names in `after`. Check them for cycles again."""
    upstreams = Upstreams(client, warn, {document.name for document in documents})
    return [
        replace(each, job=upstreams.of_job(each.job)) if has_bare_names(each.job) else each
        for each in documents
    ]
