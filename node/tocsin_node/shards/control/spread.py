"""Spreads the shards' leaders over the members. Home's leader decides, and never moves itself."""

from collections import Counter
from collections.abc import Mapping

from tocsin_node.core.sharding import HOME
from tocsin_node.shards.control.survey import ShardReport

SETTLE_S = 15.0  # how long a leader must have led, and its successor been healthy
PAUSE_MAX_S = 3_600.0


def better_leader(
    shard_id: int, surveys: Mapping[int, ShardReport], heirs: list[str]
) -> str | None:
    """The eligible member that leads the fewest shards, if a transfer evens out the counts."""
    led = Counter(survey.leader_id for survey in surveys.values())
    target = min(heirs, key=lambda member: (led[member], member), default=None)
    if target is None or led[surveys[shard_id].leader_id] - led[target] < 2:
        return None
    return target


class Spread:
    """Chooses transfers. Each one of the same shard doubles the pause before its next one."""

    def __init__(self) -> None:
        self._since_s: dict[tuple[int, int, str], float] = {}  # by shard, term and heir
        self._moved: dict[int, tuple[float, float]] = {}  # by shard: when, and the pause

    def choose(self, surveys: Mapping[int, ShardReport], now_s: float) -> tuple[int, str] | None:
        """Returns a shard and its next leader. Call it with each round of surveys."""
        keys = [(id_, each.term, heir) for id_, each in surveys.items() for heir in each.heirs]
        self._since_s = {key: self._since_s.get(key, now_s) for key in keys}
        for shard_id, survey in surveys.items():
            moved_s, pause_s = self._moved.get(shard_id, (now_s, 0.0))
            if shard_id == HOME or survey.is_held or now_s < moved_s + pause_s:
                continue
            settle_s = SETTLE_S + survey.redial_window_s  # until an heir has its standbys
            steady = [
                heir
                for heir in survey.heirs
                if now_s - self._since_s[shard_id, survey.term, heir] >= settle_s
            ]
            if target := better_leader(shard_id, surveys, steady):
                if now_s - moved_s > 2 * PAUSE_MAX_S:
                    pause_s = 0.0
                self._moved[shard_id] = now_s, min(max(2 * pause_s, 2 * SETTLE_S), PAUSE_MAX_S)
                return shard_id, target
        return None
