"""Decides which parts of a deploy are a rollback: those whose job's namespace is paused.

A rollback restores definitions that were once accepted, in a hurry, so no check for a likely
mistake may block it. The pause of a queue does not count. Teams share queues, and an admin's
maintenance must not lower their checks. The nodes have the same rule in `edits.is_rolling_back`.
"""

from collections.abc import Iterable

from tocsin._specs.job_documents import namespace_of
from tocsin.errors import NotAllowed
from tocsin.types import QueueKind
lazy from tocsin.client import Client


class Rollbacks:
    """Asks about each namespace once, so that all checks of a deploy get the same answer."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._is_paused: dict[str, bool] = {}

    def includes(self, job: str) -> bool:
        """Whether deploying or removing the job of this full name is a rollback."""
        namespace = namespace_of(job)
        if namespace not in self._is_paused:
            self._is_paused[namespace] = self._ask(namespace)
        return self._is_paused[namespace]

    def warnings(self, jobs: Iterable[str]) -> list[str]:
        """One for each paused namespace of some jobs. The nodes count each job's checkpoints."""
        namespaces = {namespace_of(job) for job in jobs if self.includes(job)}
        return [
            f"namespace {namespace} is paused, so this deploy counts as a rollback: likely "
            "mistakes do not refuse it, and no run keeps an earlier definition"
            for namespace in sorted(namespaces)
        ]

    def _ask(self, namespace: str) -> bool:
        try:
            return self._client.get_queue(namespace, QueueKind.NAMESPACE).paused
        except NotAllowed:
            return False  # The caller cannot deploy there either.
