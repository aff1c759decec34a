"""Sums an amount by job and namespace, for limits that evict from the largest."""

from tocsin_node.core.model import namespace_of
from tocsin_node.core.store.ranking import Holder, Ranking


class _Amount(Holder):
    __slots__ = ("amount",)

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.amount = 0

    @property
    def held(self) -> int:
        return self.amount


def _add(ranking: Ranking[_Amount], name: str, amount: int) -> None:
    own = ranking.get(name) or ranking.setdefault(name, _Amount(name))
    own.amount += amount
    if not own.amount:
        ranking.remove(name)
    elif own.amount > own.rank:
        ranking.grew(own)


class Tally:
    """An amount by job, which finds the largest job of a namespace without a scan."""

    __slots__ = ("_jobs", "_namespaces", "total")

    def __init__(self) -> None:
        self.total = 0
        self._namespaces: Ranking[_Amount] = Ranking()
        self._jobs: dict[str, Ranking[_Amount]] = {}

    def add(self, job: str, amount: int) -> None:
        if not amount:
            return
        namespace = namespace_of(job)
        self.total += amount
        _add(self._namespaces, namespace, amount)
        jobs = self._jobs.get(namespace) or self._jobs.setdefault(namespace, Ranking())
        _add(jobs, job, amount)
        if not jobs:
            del self._jobs[namespace]

    def held_by(self, namespace: str) -> int:
        own = self._namespaces.get(namespace)
        return 0 if own is None else own.amount

    def of_job(self, job: str) -> int:
        jobs = self._jobs.get(namespace_of(job))
        own = None if jobs is None else jobs.get(job)
        return 0 if own is None else own.amount

    def largest_job(self, namespace: str = "") -> str:
        """The largest job of a namespace, by default of the largest namespace."""
        return self._jobs[namespace or self._namespaces.largest().name].largest().name
