"""Selects the definitions in a set of files that the cluster needs to review one of them."""

from collections.abc import Sequence

from tocsin._specs.job_documents import Document, comes_after, full_needs
from tocsin.types import Job

RELATED_MAX = 32


class Related:
    def __init__(self, documents: Sequence[Document]) -> None:
        self._jobs = {each.name: each.job for each in documents}
        plain = (each.name for each in documents if each.job.notify is None)
        self._one_of = {name.partition("/")[0]: name for name in plain}  # by namespace
        self._needed_by = {
            need.job: each.name
            for each in documents
            for need in (full_needs(each.job) if each.job.needs else ())
            if need.only == "all"
        }

    def of(self, document: Document) -> list[Job]:
        """One job that needs it, its upstream jobs, and itself if it has any of those.

        For a subscription: the jobs that it names, or one job of its namespace.
        """
        if (notify := document.job.notify) is not None:
            namespace = document.name.partition("/")[0]
            named = [name if "/" in name else f"{namespace}/{name}" for name in notify.jobs]
            watched = filter(self._jobs.__contains__, named or [self._one_of.get(namespace, "")])
            return [_outline(self._jobs[name]) for name in watched][:RELATED_MAX]
        above = [name for name in reversed(comes_after(document.job)) if name in self._jobs]
        below = self._needed_by.get(document.name)
        names = dict.fromkeys(filter(None, (below, document.name if above else None, *above)))
        return [_outline(self._jobs[name]) for name in names][:RELATED_MAX]


def _outline(job: Job) -> Job:
    return Job(
        name=job.name,
        handler="related",
        schedules=job.schedules,
        needs=job.needs,
        after=job.after,
        start_paused=job.start_paused,
    )
