"""Remembers the workers that were told to reconnect later, so that they do not count as absent.

Sessions are not replicated, so a new leader does not know whom to expect. The first workers to
return tell it how long the previous leader gave the others.
"""

from collections import OrderedDict
from dataclasses import replace
from typing import TYPE_CHECKING

from tocsin_node.leader.dispatch.features import host_feature
from tocsin_node.runtime.slicing import ElapsedClock

if TYPE_CHECKING:
    from tocsin_node.leader.dispatch.sessions import Session

CONNECT_MS = 10_000  # allowed for noticing a silent node, finding the leader and connecting
FLEET_RETURN_MS_MAX = 160_000
EXPECTED_MAX = 20_000  # beyond this many workers, the oldest are forgotten


class Returns:
    """The workers that are probably healthy, although they have no session."""

    def __init__(self, clock: ElapsedClock) -> None:
        self._clock = clock
        self._begun_ms = self._fleet_until_ms = 0
        # Each worker's last session, and until when it is expected, by instance id.
        self._expected: OrderedDict[str, tuple[Session, int]] = OrderedDict()
        self._index: dict[tuple[str, str], dict[str, None]] = {}  # instance ids, by `_keys`

    def begin_term(self) -> None:
        self._begun_ms = self._fleet_until_ms = self._clock.elapsed_ms()
        self._expected.clear()
        self._index.clear()

    def expect_fleet(self, within_ms: int) -> None:
        """Allows the previous leader's workers this long from the start of the term."""
        until_ms = self._begun_ms + min(within_ms, FLEET_RETURN_MS_MAX)
        self._fleet_until_ms = max(self._fleet_until_ms, until_ms)

    def expect_unknown(self, lasted_ms: int) -> None:
        """Allows for workers whose connections were turned away for this long, and who back off."""
        until_ms = self._clock.elapsed_ms() + min(CONNECT_MS + 2 * lasted_ms, FLEET_RETURN_MS_MAX)
        self._fleet_until_ms = max(self._fleet_until_ms, until_ms)

    def awaits_fleet(self) -> bool:
        return self._clock.elapsed_ms() < self._fleet_until_ms

    def expect(self, session: Session, delay_ms: int) -> None:
        """Records that the worker of an ended or refused session will dial within `delay_ms`."""
        self.forget(session.instance_id)
        now_ms = self._clock.elapsed_ms()
        for _ in range(min(2, len(self._expected))):  # more than are added, so the table shrinks
            oldest, until_ms = next(iter(self._expected.values()))
            if until_ms <= now_ms or len(self._expected) >= EXPECTED_MAX:
                self.forget(oldest.instance_id)
        features = session.features.union([host_feature(session.host)] if session.host else ())
        away = replace(session, features=features, credit=0, is_away=True, quiet=False)
        self._expected[away.instance_id] = away, now_ms + delay_ms + CONNECT_MS
        for key in _keys(away):
            self._index.setdefault(key, {})[away.instance_id] = None

    def forget(self, instance_id: str) -> None:
        if (found := self._expected.pop(instance_id, None)) is not None:
            for key in _keys(found[0]):
                del self._index[key][instance_id]
                if not self._index[key]:
                    del self._index[key]

    def serving(self, queue: str, handler: str) -> list[Session]:
        return [each for each in self._find("queue", queue) if handler in each.handlers]

    def awaits_host(self, queue: str, host: str) -> bool:
        return self.awaits_fleet() or any(queue in each.queues for each in self._find("host", host))

    def awaits_worker(self, worker_id: str) -> bool:
        return self.awaits_fleet() or bool(self._find("worker", worker_id))

    def awaits_process(self, instance_id: str) -> bool:
        found = self._expected.get(instance_id)
        return found is not None and found[1] > self._clock.elapsed_ms()

    def _find(self, kind: str, name: str) -> list[Session]:
        now_ms = self._clock.elapsed_ms()
        found = map(self._expected.__getitem__, self._index.get((kind, name), ()))
        return [session for session, until_ms in found if until_ms > now_ms]


def _keys(session: Session) -> list[tuple[str, str]]:
    queues = [("queue", queue) for queue in session.queues]
    return [("worker", session.worker_id), ("host", session.host), *queues]
