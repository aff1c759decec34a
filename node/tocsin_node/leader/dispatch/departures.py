"""Remembers the workers that have left this leader, so that a team can see which one is missing.

Each queue has its own list, so one team's restarts cannot displace another team's records.
"""

from collections import OrderedDict
from typing import TYPE_CHECKING

from tocsin_node.core.model import DAY_MS

if TYPE_CHECKING:
    from tocsin_node.leader.dispatch.sessions import WorkerInfo

KEPT_MS = 7 * DAY_MS
PER_QUEUE_MAX = 10
QUEUES_MAX = 5_000  # beyond this, the queue whose last departure is the oldest is forgotten


class Departures:
    def __init__(self) -> None:
        # By queue and worker id, oldest first.
        self._queues: OrderedDict[str, dict[str, WorkerInfo]] = OrderedDict()

    def add(self, worker: WorkerInfo) -> None:
        self.forget(worker.worker_id, worker.queues)
        for queue in worker.queues:
            workers = self._queues.setdefault(queue, {})
            self._queues.move_to_end(queue)
            workers[worker.worker_id] = worker
            if len(workers) > PER_QUEUE_MAX:
                del workers[next(iter(workers))]
            if len(self._queues) > QUEUES_MAX:
                self._queues.popitem(last=False)

    def forget(self, worker_id: str, queues: tuple[str, ...]) -> None:
        """Call this when a worker connects, whether or not it is the same process as before."""
        for queue in queues:
            workers = self._queues.get(queue, {})
            if workers.pop(worker_id, None) and not workers:
                del self._queues[queue]

    def queues(self) -> list[str]:
        return list(self._queues)

    def of(self, queue: str, now_ms: int) -> list[WorkerInfo]:
        """The workers that have left a queue, the latest first."""
        workers = reversed(self._queues.get(queue, {}).values())
        return [each for each in workers if now_ms - each.last_heartbeat_time_ms < KEPT_MS]
