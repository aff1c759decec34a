"""Filters and counts the workers of a list."""

from collections import Counter

from tocsin.v1 import worker_pb2
lazy from tocsin_node.leader.dispatch.sessions import Session, WorkerInfo

_PRESENT = ("busy", "draining", "stuck", "lost")
GONE = "gone"  # Such workers are listed only on request, and do not count in "all".
STATES = (*_PRESENT, GONE)


class Selection:
    """Applies a request's `query` and `state`. The counters are those of `WorkerCounts`."""

    def __init__(self, request: worker_pb2.ListWorkersRequest) -> None:
        self._text, self._state = request.query.lower(), request.state or "all"
        self.states, self.queues = Counter[str](), Counter[str]()

    def add(self, worker: Session | worker_pb2.Worker, *, busy: int, lost: bool = False) -> bool:
        """Counts a worker, and returns whether the request selects it."""
        for queue in () if worker.draining else worker.queues:
            self.queues[queue] += 1
        if self._text and self._text not in _search_text(worker):
            return False
        self.states["all"] += 1
        if not any(flags := (busy, worker.draining, worker.stuck, lost)):
            return self._state == "all"
        states = [state for state, flag in zip(_PRESENT, flags, strict=True) if flag]
        self.states.update(states)
        return self._state in ("all", *states)

    def add_gone(self, worker: WorkerInfo) -> bool:
        if self._text and self._text not in _search_text(worker):
            return False
        self.states[GONE] += 1
        return self._state == GONE


def _search_text(worker: Session | WorkerInfo | worker_pb2.Worker) -> str:
    names = worker.worker_id, worker.host, worker.sdk, *worker.queues, *worker.handlers
    return " ".join([*names, *map("=".join, worker.labels.items())]).lower()
