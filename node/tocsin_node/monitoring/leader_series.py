"""Series that the leader computes in the background, so that a scrape only reads them."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from tocsin_node.replica import Replica

CHECK_S = 0.5  # how soon a new leader starts to export
REST_FACTOR = 100  # the wait after a computation, as a multiple of its duration

log = logging.getLogger(__name__)


class LeaderSeries(Collector):
    """Waits `every_s` between computations, or up to `every_s_max` after a slow one."""

    def __init__(
        self,
        replica: Replica,
        compute: Callable[[], Awaitable[list[Metric]]],
        *,
        every_s: float,
        every_s_max: float = 0,
    ) -> None:
        self._replica, self._compute, self._every_ms = replica, compute, every_s * 1000
        self._every_ms_max = every_s_max * 1000
        self._families: list[Metric] = []

    def collect(self) -> list[Metric]:
        return self._families

    async def run(self) -> None:
        clock, next_ms = self._replica.clock, 0.0
        while True:
            if not self._replica.engine.is_serving:
                self._families, next_ms = [], 0.0
            elif clock.elapsed_ms() >= next_ms:
                began_ms = clock.elapsed_ms()
                try:
                    self._families = await self._compute()
                except Exception:
                    log.exception("computing metrics failed with an internal error")
                    self._families = []
                rest_ms = min(REST_FACTOR * (clock.elapsed_ms() - began_ms), self._every_ms_max)
                next_ms = clock.elapsed_ms() + max(self._every_ms, rest_ms)
            await asyncio.sleep(CHECK_S)
