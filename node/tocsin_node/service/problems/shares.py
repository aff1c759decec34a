"""Divides a limited number of series equally among the namespaces and kinds that need them."""

from bisect import bisect_right, insort
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from tocsin_node.core.model import namespace_of
from tocsin_node.service._problem import Problem

SERIES_MAX = 10_000  # per shard, for undone work and again for all other kinds
SHARE_MAX = 100  # per namespace and kind


@dataclass(slots=True)
class Share:
    """The problems of one kind in one namespace."""

    namespace: str
    kind: str
    count: int = 0
    named: list[Problem] = field(default_factory=list)


class Shares:
    """Keeps the first jobs by name, so that every leader chooses the same ones."""

    def __init__(self) -> None:
        self._shares: dict[tuple[str, str], Share] = {}

    def add(self, problem: Problem) -> None:
        key = namespace_of(problem.job.name), problem.kind
        share = self._shares.setdefault(key, Share(*key))
        share.count += 1
        insort(share.named, problem, key=lambda each: each.job.name)
        del share.named[SHARE_MAX:]

    def divided(self) -> Iterator[Share]:
        """Those that cannot get even one series are added up under the namespace ""."""
        size = self._largest_size()
        rest = Counter[str]()
        for position, key in enumerate(sorted(self._shares)):
            share = self._shares[key]
            if position < SERIES_MAX:
                del share.named[size:]
                yield share
            else:
                rest[share.kind] += share.count
        yield from (Share("", kind, count) for kind, count in rest.items())

    def _largest_size(self) -> int:
        needs = Counter(len(share.named) for share in self._shares.values())

        def total(size: int) -> int:
            return sum(min(need, size) * count for need, count in needs.items())

        return max(1, bisect_right(range(1, SHARE_MAX + 1), SERIES_MAX, key=total))
