"""Runs several workers in one process, with one health port and one drain.

Each keeps its own session, queues and slots. Long commands therefore cannot delay notifications,
and a queue reaches only the handlers of its own worker.
"""

import asyncio
from collections.abc import Sequence

from tocsin.worker import _health, _settings
from tocsin.worker._worker import Worker

LOOK_EVERY_S = 1.0  # for a member that the cluster or a limit has drained


class WorkerGroup(Worker):
    """Serves its members in place of handlers. When one drains or fails, all of them drain."""

    def __init__(self, members: Sequence[Worker]) -> None:
        super().__init__(members[0].endpoints, credentials=members[0].credentials)
        self._members = members

    async def serve(self, stop: asyncio.Event | None = None) -> None:
        members, address = self._members, _settings.effective("health_port", self.health_port)
        for member in members:
            vars(member).update({name: getattr(self, name) for name in _settings.PARSERS})
            member._owns_process = self._owns_process
        with _health.serving(address, lambda: [(each._session, each.slots) for each in members]):
            tasks = [asyncio.create_task(member._serve(stop)) for member in members]
            await asyncio.sleep(0)  # each member opens its sessions
            while all(each._session and not each._session.is_draining for each in members):
                await asyncio.wait(tasks, timeout=LOOK_EVERY_S, return_when=asyncio.FIRST_COMPLETED)
            for sessions in filter(None, [each._session for each in members]):
                sessions.drain("drained")  # without `drain_timeout`, as for the cluster's request
            for error in filter(None, await asyncio.gather(*tasks, return_exceptions=True)):
                raise error

    def _exit_code(self) -> int:
        return max(member._exit_code() for member in self._members)

    def drain(self, reason: str = "drained") -> None:
        super().drain(reason)
        for member in self._members:
            member.drain(reason)

    def abort(self) -> None:
        for member in self._members:
            member.abort()
