"""Counts the occurrences due in each minute of the next 24 hours, by queue."""

from collections import Counter, defaultdict
from heapq import nlargest

from tocsin.v1.overview_pb2 import GetForecastResponse
from tocsin_node.core.model import DAY_MS, Job
from tocsin_node.core.store.state import State
from tocsin_node.planning.forecast import MINUTE_MS, OccurrenceCounter
from tocsin_node.service._convert import put_time

MINUTES = DAY_MS // MINUTE_MS
QUEUES_SHOWN = 50
PEAKS_SHOWN = 5


class Forecast(OccurrenceCounter):
    def __init__(self, state: State, now_ms: int) -> None:
        super().__init__(state, now_ms, MINUTES)
        self._now_ms = now_ms
        self._counts = [0] * MINUTES
        self._queues: defaultdict[str, Counter[int]] = defaultdict(Counter)
        self._queue_totals = Counter[str]()
        # For each minute, the size of the largest group of similar jobs due in it, and one job of
        # that group. The response names that job as an example of what causes a peak.
        self._largest = [(0, "")] * MINUTES

    def _label(self, job: Job) -> str:
        return job.template.queue

    def _count(self, label: str, minute: int, count: int, example: Job) -> None:
        self._counts[minute] += count
        self._queues[label][minute] += count
        self._queue_totals[label] += count
        self._largest[minute] = max(self._largest[minute], (count, example.name))

    def response(self) -> GetForecastResponse:
        response = GetForecastResponse(counts=self._counts)
        put_time(response.scan_time, self._now_ms)
        put_time(response.start_time, self.start_ms)
        for queue, _ in self._queue_totals.most_common(QUEUES_SHOWN):
            counts = self._queues[queue]
            response.queues.add(queue=queue, counts=[counts.get(at, 0) for at in range(MINUTES)])
        for minute in nlargest(PEAKS_SHOWN, range(MINUTES), key=self._counts.__getitem__):
            if self._counts[minute]:
                peak = response.peaks.add(count=self._counts[minute], job=self._largest[minute][1])
                put_time(peak.time, self.start_ms + minute * MINUTE_MS)
        return response
