"""Indexes which namespaces use each queue, and which namespaces name each other's jobs."""

from collections import Counter
from collections.abc import Iterator
from operator import attrgetter

from tocsin_node.core.model import Job, JobSpec, namespace_of

SHORT_DEADLINE_MS = 210_000  # a longer start deadline outlasts any worker's return after a failover
_queue_of = attrgetter("template.queue")


class Links:
    """Counts the jobs on each queue, and the references between namespaces.

    The counts are derived from the jobs. Do not rely on key order, which differs after a snapshot
    is loaded.
    """

    __slots__ = ("deadline_queues", "each_host_handlers", "pairs", "queue_jobs")

    def __init__(self) -> None:
        # By queue, the number of jobs in each namespace. Deleted jobs count while their record is
        # kept.
        self.queue_jobs: dict[str, Counter[str]] = {}
        # How many references cross from one namespace to another. The key is the referring job's
        # namespace, then the namespace of the job that it refers to.
        self.pairs = Counter[tuple[str, str]]()
        # By queue, the number of `each_host` jobs that have each handler.
        self.each_host_handlers: dict[str, Counter[str]] = {}
        self.deadline_queues = Counter[str]()  # by queue, the jobs with a short start deadline

    def add_jobs(self, jobs: list[Job], namespace: str | None) -> None:
        """Counts the queues of new jobs. `namespace` is their common namespace, or None."""
        if namespace is not None:
            for queue, count in Counter(map(_queue_of, jobs)).items():
                self.count_queue(queue, namespace, count)
            return
        pairs = Counter([(job.template.queue, job.name.partition("/")[0]) for job in jobs])
        for (queue, user), count in pairs.items():
            self.count_queue(queue, user, count)

    def count_queue(self, queue: str, namespace: str, count: int) -> None:
        users = self.queue_jobs.get(queue)
        if users is None:
            users = self.queue_jobs[queue] = Counter()
        if total := users.get(namespace, 0) + count:
            users[namespace] = total
        else:
            del users[namespace]
            if not users:
                del self.queue_jobs[queue]

    def count_kinds(self, spec: JobSpec, count: int) -> None:
        if spec.is_each_host:
            handlers = self.each_host_handlers.setdefault(spec.queue, Counter())
            _add(handlers, spec.handler, count)
            if not handlers:
                del self.each_host_handlers[spec.queue]
        if spec.start_deadline_ms is not None and spec.start_deadline_ms <= SHORT_DEADLINE_MS:
            _add(self.deadline_queues, spec.queue, count)

    def count_pairs(self, job: Job, count: int) -> None:
        for other in foreign_jobs(job.name, job.template):
            pair = namespace_of(job.name), namespace_of(other)
            self.pairs[pair] += count
            if not self.pairs[pair]:
                del self.pairs[pair]


def _add(counts: Counter[str], name: str, count: int) -> None:
    counts[name] += count
    if not counts[name]:
        del counts[name]


def foreign_jobs(name: str, spec: JobSpec) -> Iterator[str]:
    """The jobs of other namespaces that a definition runs after, needs or watches."""
    named = [each.job for each in spec.after] + [each.job for each in spec.needs]
    if spec.notify is not None:
        named += spec.notify.jobs
    return (other for other in named if namespace_of(other) != namespace_of(name))
