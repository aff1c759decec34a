"""Finds the workers whose runs are due soon, and plans when each of them gets ready.

A run starts without a prompt if the leader has heard its worker in the last two seconds, and the
worker has recent proof that the leader leads. When many workers are due in the same second, each
sends a heartbeat a few seconds early, for the proof, and a Credit shortly before its likely turn.
Both are spread, in the order in which the jobs will fire.

The plan only saves time. It grants nothing, and a worker that it misses is prompted as usual.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from tocsin_node.core.model import JobSpec
from tocsin_node.leader.dispatch.sessions import Session, Sessions

AHEAD_MS = 45_000  # longer than a heartbeat interval, a scan and the earliest heartbeat's lead
WORKERS_PER_HANDLER = 4  # of one queue, so that a large team leaves places for the others
# The next four count workers over all shards.
CROWD_MIN = 50  # fewer in one second are prompted just as quickly
CROWD_MAX = 2_500  # the heartbeats of more would be too old to serve as proof
HEARTBEATS_PER_S = 500
# As many starts as a slow leader manages. A Credit that is too late for its turn costs one more
# frame, the prompt. One that is too early is stale by then, and costs two.
CREDITS_PER_S = 450
LAST_HEARTBEAT_MS = 1_000  # before the due time
FIRST_CREDIT_MS = 800  # before the due time


class Preparation(NamedTuple):
    """One worker's plan, in cluster time."""

    heartbeat_ms: int
    credit_ms: int
    due_ms: int


class DueTimes:
    """The result of one scan. Call `add` for the runs to come, and then exhaust `plan`.

    Attributes:
        workers: the instance ids of the workers that will be needed, soonest first.
        preparations: by instance id, for the first crowded second in which a worker is needed.
    """

    def __init__(self, now_ms: int) -> None:
        self.workers: dict[str, None] = {}
        self.preparations: dict[str, Preparation] = {}
        self._now_ms = now_ms
        # How many runs are due in each second, by queue and handler.
        self._runs: defaultdict[int, Counter[tuple[str, str]]] = defaultdict(Counter)

    def add(self, due_ms: int, specs: Iterable[JobSpec]) -> None:
        if due_ms <= self._now_ms + AHEAD_MS:
            self._runs[due_ms // 1_000].update([(spec.queue, spec.handler) for spec in specs])

    def plan(self, sessions: Sessions, shards: int) -> Iterator[None]:
        """Yields after each small step."""
        serving: dict[tuple[str, str], list[str]] = {}
        for second in sorted(self._runs):
            needed: dict[str, None] = {}
            for key, count in self._runs.pop(second).items():
                if key not in serving:
                    usable = filter(_takes_runs, sessions.attached(*key))
                    first = islice(usable, WORKERS_PER_HANDLER)
                    serving[key] = [session.instance_id for session in first]
                needed.update(dict.fromkeys(serving[key][:count]))
                yield
            self.workers.update(needed)
            if second * 1_000 > self._now_ms and len(needed) * shards >= CROWD_MIN:
                crowd = list(islice(needed, CROWD_MAX // shards))
                yield from self._spread(crowd, second * 1_000, shards)

    def _spread(self, crowd: list[str], due_ms: int, shards: int) -> Iterator[None]:
        heartbeat_gap_ms = 1_000 * shards / HEARTBEATS_PER_S
        credit_gap_ms = 1_000 * shards / CREDITS_PER_S
        for place, instance_id in enumerate(crowd):
            heartbeat_ms = due_ms - LAST_HEARTBEAT_MS - int((len(crowd) - place) * heartbeat_gap_ms)
            credit_ms = due_ms - FIRST_CREDIT_MS + int(place * credit_gap_ms)
            self.preparations.setdefault(instance_id, Preparation(heartbeat_ms, credit_ms, due_ms))
            yield


def _takes_runs(session: Session) -> bool:
    return not (session.draining or session.quiet)
