"""Whether central paging watches the jobs, so that they need no subscription."""

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from tocsin_node.replica import Replica

UNSCRAPED_MS = 10 * 60_000  # how long a node may go without a scrape, also after it starts


class CentralPaging(Collector):
    """Exports nothing, and notes each scrape of the registry that it is in.

    The setting alone proves little, because every new cluster file has `metrics.jobs`, also where
    no Prometheus runs.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._scrape_ms = replica.clock.elapsed_ms()
        self._was_scraped = False

    def collect(self) -> list[Metric]:
        self._scrape_ms = self._replica.clock.elapsed_ms()
        self._was_scraped = True
        return []

    def is_scraped(self) -> bool:
        """Whether it is known to be on, so that a page may say so."""
        return self._was_scraped and self.is_on()

    def is_on(self) -> bool:
        """Whether it may be on. A node that has just started awaits its first scrape."""
        unscraped_ms = self._replica.clock.elapsed_ms() - self._scrape_ms
        return self._replica.config.metrics.jobs and unscraped_ms < UNSCRAPED_MS
