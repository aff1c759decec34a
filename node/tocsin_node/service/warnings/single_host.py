"""Finds the scheduled jobs whose workers are all on one host, and would stop with it.

A note that nobody can act on would teach people to ignore notes. So there is none if a worker's
host is unknown, if the workers scale to zero, if the job expects no run, or if it is tied to its
hosts by `each_host` or `tocsin dev`.
"""

from collections.abc import AsyncIterator, Iterable

from tocsin._transport import dev_folder
from tocsin.diagnostics import Advice
from tocsin_node.core.model import Job
from tocsin_node.leader.blocked.diagnosis import Diagnosis
from tocsin_node.leader.dispatch import explain, features
from tocsin_node.leader.dispatch.ready import Key as Route
from tocsin_node.leader.dispatch.sessions import Serving, Session
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.warnings.risk import Risk

KIND = "single_host"
AUTOSCALED_LABEL = "autoscaled"
ROUTES_MAX = 2_000  # in the cache; a much larger table would be slow to grow and to free


class SingleHosts:
    """Caches results across jobs, so create one for each response."""

    def __init__(self, replica: Replica, serving: Serving, diagnosis: Diagnosis) -> None:
        self._state = replica.state
        self._serving = serving
        self._diagnosis = diagnosis
        self._is_dev = dev_folder.is_cluster(replica.config.cluster_id, replica.config.node_ids)
        self._by_route: dict[Route, str] = {}

    async def find(
        self, batches: Iterable[list[str]], pace: TimeSlice
    ) -> AsyncIterator[tuple[str, Risk]]:
        """Yields each job that has only one host."""
        for batch in batches:
            for job in filter(None, map(self._state.job, batch)):
                if host := self.of(job):
                    yield job.name, _risk(host)
                if pace.expired():
                    await pace.pause()

    def of(self, job: Job) -> str:
        """The host of all the workers that can run a job; "" if there is none, or it is unknown."""
        spec = job.template
        if self._is_dev or spec.is_each_host or not self._diagnosis.expects_run(job, spec):
            return ""
        if self._state.access.lacks_grant(spec.queue, job.name):
            return ""  # The queue's workers belong to other teams.
        required = features.of_job(spec, job.payload)
        route = spec.queue, spec.handler, required
        if route not in self._by_route:
            if len(self._by_route) >= ROUTES_MAX:
                self._by_route.clear()
            offering = self._serving(spec.queue, spec.handler) or ()
            self._by_route[route] = _shared_host(explain.able(required, offering))
        return self._by_route[route]


def _shared_host(workers: Iterable[Session]) -> str:
    shared = ""
    for worker in workers:
        host = worker.machine_name
        if not host or worker.labels.get(AUTOSCALED_LABEL) == "true":
            return ""
        if shared and host != shared:
            return ""
        shared = host
    return shared


def _risk(host: str) -> Risk:
    message = f"jobs would wait if host {host} failed, because all their workers are on it"
    fix = "start a worker for the same queues and handlers on another host"
    return Risk(KIND, host, message, Advice(fix))
