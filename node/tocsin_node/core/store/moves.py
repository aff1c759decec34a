"""Stores a shard's records of namespace moves, as the home, source or target shard."""

from tocsin_node.core.movement import Arrival, ArrivalStep, Departure, Exclusive, Move, Step

HISTORY_MAX = 100

_HALTING = (Step.QUIET, Step.SEALED, Step.RELEASED, Step.PURGING)


class Moves:
    """The replicated records of moves. Only the home shard uses `history` and `exclusive`.

    Attributes:
        history: the newest moves by epoch, oldest first. Only the last one can be unfinished.
        halted: namespaces that a move has stopped, whose jobs and runs the leader loops must skip.
            The set is derived from `departure` and `arrival`, and is a new object after each
            change.
    """

    __slots__ = ("arrival", "departure", "exclusive", "halted", "history")

    def __init__(self) -> None:
        self.history: dict[int, Move] = {}
        self.exclusive: Exclusive | None = None
        self.departure: Departure | None = None
        self.arrival: Arrival | None = None
        self.halted: frozenset[str] = frozenset()

    def halts(self, name: str) -> bool:
        """Whether a move has halted this namespace, or the namespace of this job or run."""
        return name.partition("/")[0] in self.halted

    def has_sealed(self, name: str) -> bool:
        """Whether a halt also rejects cancellations and results, which a quiet namespace takes."""
        return self.halts(name) and not (self.departure and self.departure.step is Step.QUIET)

    def unfinished(self) -> Move | None:
        newest = next(reversed(self.history.values()), None)
        return newest if newest is not None and newest.end_time_ms is None else None

    def put(self, record: Move | Exclusive | Departure | Arrival) -> None:
        if isinstance(record, Move):
            self.history[record.epoch] = record
            if len(self.history) > HISTORY_MAX:
                del self.history[next(iter(self.history))]
        elif isinstance(record, Exclusive):
            self.exclusive = record
        elif isinstance(record, Departure):
            self.departure = record
        else:
            self.arrival = record
        self._derive()

    def _derive(self) -> None:
        names: tuple[str, ...] = ()
        if self.departure is not None and self.departure.step in _HALTING:
            names += self.departure.namespaces
        if self.arrival is not None and self.arrival.step is ArrivalStep.INSTALLING:
            names += self.arrival.namespaces
        if frozenset(names) != self.halted:
            self.halted = frozenset(names)
