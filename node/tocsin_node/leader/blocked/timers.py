"""The timers that delay the reports of incidents. They are not replicated."""

from collections.abc import Hashable


class Timers:
    """Measures how long each condition, identified by a key, has been continuously true.

    A condition counts as true in a pass if that pass asks about its key. Otherwise its timer is
    reset.
    """

    def __init__(self) -> None:
        self._since: dict[Hashable, int] = {}
        self._before: dict[Hashable, int] = {}
        self._now_ms = 0
        self.next_ms: int | None = None  # when the next running timer expires

    def begin_pass(self, now_ms: int) -> None:
        self._before, self._since, self._now_ms, self.next_ms = self._since, {}, now_ms, None

    def since_ms(self, key: Hashable) -> int:
        return self._since.setdefault(key, self._before.get(key, self._now_ms))

    def has_lasted(self, key: Hashable, length_ms: int) -> bool:
        return self.has_passed(self.since_ms(key) + length_ms)

    def has_passed(self, end_ms: int) -> bool:
        if end_ms > self._now_ms:
            self.next_ms = min(end_ms, self.next_ms or end_ms)
        return end_ms <= self._now_ms
