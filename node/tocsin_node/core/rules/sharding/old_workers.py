"""Records the queues of workers that lack shard support, and so serve only the home shard."""

from collections.abc import Iterable
from itertools import islice

from tocsin_node.core.command import RecordOldWorkers
from tocsin_node.core.model import DAY_MS
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.store.state import State

# How often a queue's record is renewed while a worker without shard support serves the queue.
RENEW_MS = DAY_MS
KEPT_MS = 30 * DAY_MS + RENEW_MS
QUEUES_MAX = 10_000  # further queues are not recorded until others have expired
BATCH_MAX = 200  # the most queues that one command records


def old_worker_queues(state: State) -> set[str]:
    """The queues that workers without shard support have served in the last 30 to 31 days."""
    since_ms = state.time_ms - KEPT_MS
    return {queue for queue, at_ms in state.sharding.old_workers.items() if at_ms > since_ms}


def unrecorded(state: State, queues: Iterable[str], now_ms: int) -> list[str]:
    """The given queues whose record needs renewing, or is missing and there is room for it."""
    record = state.sharding.old_workers
    has_room = len(record) < QUEUES_MAX or next(iter(record.values())) <= now_ms - KEPT_MS
    return [
        queue
        for queue in queues
        if (record[queue] <= now_ms - RENEW_MS if queue in record else has_room)
    ]


def record_old_workers(state: State, command: RecordOldWorkers) -> Result:
    record = state.sharding.old_workers
    for queue, at_ms in list(islice(record.items(), BATCH_MAX)):
        if at_ms <= state.time_ms - KEPT_MS:
            del record[queue]
    for queue in command.queues[:BATCH_MAX]:
        record.pop(queue, None)  # remove and insert again, to keep `record` ordered by time
        if len(record) < QUEUES_MAX:
            record[queue] = state.time_ms
    return Applied(None)
