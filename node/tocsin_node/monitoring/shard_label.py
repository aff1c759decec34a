"""Adds the `shard` label to every series, once the cluster has shards."""

import copy
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric


class ShardRegistry(CollectorRegistry):
    """`shard` returns the label's value, or None for no label. Any thread may call it."""

    def __init__(self, shard: Callable[[], int | None]) -> None:
        super().__init__()
        self._shard = shard

    def collect(self) -> Iterable[Metric]:
        return self._labelled(super().collect())

    def restricted_registry(self, names: Iterable[str]) -> Any:
        """Serves `/metrics?name[]=...`."""
        return _Collected(list(self._labelled(super().restricted_registry(names).collect())))

    def _labelled(self, metrics: Iterable[Metric]) -> Iterator[Metric]:
        shard = self._shard()
        if shard is None:
            yield from metrics
            return
        for metric in map(copy.copy, metrics):  # a collector may keep and return the same object
            metric.samples = [
                each._replace(labels={**each.labels, "shard": str(shard)})
                for each in metric.samples
            ]
            yield metric


class _Collected:
    def __init__(self, metrics: list[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> list[Metric]:
        return self._metrics
