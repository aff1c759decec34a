"""Gives the jobs of files and applications the full names that a team's credential implies.

This happens once, before anything is compared or stored. A prune therefore compares full names,
even if the credential's roles change meanwhile.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar

from tocsin._input.tree import Fault
from tocsin._owner_labels import BARE_LABEL, LABELS_MAX
from tocsin._specs.job_data import in_namespace
from tocsin._specs.job_diff import stored_job
from tocsin._specs.job_documents import Document
from tocsin.errors import NotAllowed
from tocsin.types import After, Job, Need
lazy from tocsin.client import Client

_DEFAULT_QUEUE = "default"
_Link = TypeVar("_Link", After, Need)


def is_bare(document: Document) -> bool:
    return "/" not in document.job.name


def in_own_namespace(client: Client, documents: Sequence[Document]) -> list[Document]:
    """The documents, with bare names in the caller's own namespace if it has one."""
    bare = [each for each in documents if is_bare(each)]
    namespace = client._own_namespace() if bare else ""
    if not namespace:
        return list(documents)
    # In code, `after=[function]` refers to a job with a bare name as `default/NAME`.
    moved = {each.name: f"{namespace}/{each.job.name}" for each in bare}
    return [_placed(each, namespace, moved) for each in documents]


def with_queues_kept(
    client: Client, documents: Sequence[Document], stored: Mapping[str, Job]
) -> list[Document]:
    """Leaves jobs that name no queue on the one that their team's only grant once implied.

    After a further grant, they would move to `default`, or be refused. New ones join them.
    """
    unnamed = (each.name for each in documents if not each.job.queue)
    queues = {name: stored[name].queue for name in unnamed if name in stored}
    if not queues or _DEFAULT_QUEUE in queues.values() or not client._own_namespace():
        return list(documents)
    sample = stored_job(client, min(queues))
    if sample is None or _implies_queue(client, sample):
        return list(documents)
    ((usual, _),) = Counter(queues.values()).most_common(1)
    return [
        replace(each, job=replace(each.job, queue=each.job.queue or queues.get(each.name, usual)))
        for each in documents
    ]


def team_jobs(client: Client, documents: Sequence[Document]) -> dict[str, Job]:
    """The stored jobs that `with_queues_kept` needs for job files."""
    unnamed = {each.name for each in documents if not each.job.queue}
    namespace = client._own_namespace() if unnamed else ""
    if not namespace:
        return {}
    return {job.name: job for job in client.list_jobs(namespace) if job.name in unnamed}


def _implies_queue(client: Client, job: Job) -> bool:
    probe = replace(job, queue="", etag=0)
    try:
        return client.apply_job(probe, validate_only=True).job.queue != _DEFAULT_QUEUE
    except NotAllowed:
        return False


def duplicates(documents: Sequence[Document]) -> Iterator[Fault]:
    """A fault for each job that is defined both with and without its namespace."""
    counts = Counter(each.name for each in documents)
    for name, document in {each.name: each for each in documents}.items():
        if counts[name] > 1:
            yield Fault(document.where, f"job {name} is defined with and without its namespace")


def displaced(new: Iterable[Document], obsolete: Collection[Job]) -> Iterator[Fault]:
    """A fault for each new job in `default` that a prune would put in the place of a team's job.

    That happens if a team's definitions are deployed with a credential that allows more.
    """
    stored = {job.name.partition("/")[2]: job.name for job in obsolete if BARE_LABEL in job.labels}
    for document in filter(is_bare, new):
        if name := stored.get(document.job.name):
            yield Fault(
                document.where,
                f"with this credential, {document.job.name} means {document.name}, so {name} would "
                f"be removed; use a credential for the namespace {name.partition('/')[0]} alone, "
                f"or write the full name: {name} to keep the job, or {document.name} to replace it",
            )


def _placed(document: Document, namespace: str, moved: Mapping[str, str]) -> Document:
    job = in_namespace(document.job, namespace)
    job = replace(job, after=_links(job.after, moved), needs=_links(job.needs, moved))
    if is_bare(document) and len(job.labels) < LABELS_MAX - 1:  # A sync adds its own label.
        job = replace(job, labels={**job.labels, BARE_LABEL: "true"})
    if job.notify is not None:
        watched = tuple(moved.get(name, name) for name in job.notify.jobs)
        job = replace(job, notify=replace(job.notify, jobs=watched))
    where = document.where.replace(f"({document.name})", f"({job.name})")
    return replace(document, job=job, where=where)


def _links(links: Iterable[_Link | str], moved: Mapping[str, str]) -> tuple[_Link | str, ...]:
    return tuple(
        moved.get(each, each)
        if isinstance(each, str)
        else replace(each, job=moved.get(each.job, each.job))
        for each in links
    )
