"""Orders the `in_order` runs of a repair, whose commands each retry some runs of one job.

A run can start between two commands, so it must not be retried before an earlier run of its key.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator

from tocsin_node.core.store.lines import Place


class RepairOrder:
    """The runs to retry, of all jobs."""

    def __init__(self) -> None:
        self._lines: dict[str, list[tuple[Place, str]]] = defaultdict(list)  # by key
        self._keys: dict[str, str] = {}  # by run
        self._stopped_keys: set[str] = set()

    def add(self, job: str, place: Place) -> None:
        _, _, name, key = place
        self._lines[key].append((place, job))
        self._keys[name] = key

    def groups(self) -> Iterator[tuple[str, list[str]] | None]:
        """Yields jobs with some of their runs, in order, and None where the caller can pause.

        A round has each key's next runs of one job, so that many keys share few commands.
        """
        rounds: dict[tuple[int, str], list[str]] = defaultdict(list)
        for line in self._lines.values():
            round_number = 0
            last_job = ""
            for (_, _, name, _), job in sorted(line):
                round_number += job != last_job
                last_job = job
                rounds[round_number, job].append(name)
            yield None
        for (_, job), names in sorted(rounds.items()):
            yield job, names

    def stop_at(self, names: Collection[str]) -> None:
        """Leaves out the rest of these runs' keys, because these runs were not retried."""
        self._stopped_keys.update(self._keys[name] for name in names if name in self._keys)

    def remaining(self, names: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(name for name in names if self._keys.get(name) not in self._stopped_keys)
