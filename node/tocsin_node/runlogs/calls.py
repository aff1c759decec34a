"""Ways to share the calls of a web process, and to avoid waiting for a silent host."""

import asyncio
import functools
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Hashable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Generic, TypeVar

import msgspec

from tocsin._transport.web import WebClient
from tocsin.errors import ApiError
from tocsin_node.clock.clocks import HostClock
from tocsin_node.runtime.tasks import spawn

MEMBER_PATH = "/v1/logs/member/"
MEMBER_TIMEOUT_S = 3.0
MEMBER_CALLS_MAX = 32
SHARED_MAX = 512

_T = TypeVar("_T")


class Peers:
    """Calls the web processes of other members.

    Args:
        ca: returns the cluster's current CA bundle; empty without TLS.
    """

    def __init__(self, ca: Callable[[], str], timeout_s: float | None = None) -> None:
        self.web = WebClient(timeout_s or MEMBER_TIMEOUT_S)
        self.web.allows_plain = lambda _: False  # In a cluster with TLS, every member has it.
        self._ca = ca
        # Not the default executor: members waiting for each other would leave no thread for files.
        self._threads = ThreadPoolExecutor(MEMBER_CALLS_MAX, thread_name_prefix="log-member")

    async def call(self, url: str, name: str, request: object, token: str) -> Any:
        body, path = msgspec.to_builtins(request), MEMBER_PATH + name
        post = functools.partial(self.web.post, url, path, body, token=token, ca=self._ca())
        return await asyncio.get_running_loop().run_in_executor(self._threads, post)

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)
        self.web.close()


class Calls:
    """Calls that continue after their caller has moved on, so that a silent host gets noticed."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, call: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        task = spawn(call, "a call for a run log", expected=(ApiError,))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()


class Shared(Generic[_T]):
    """Gives callers with the same key one call's result, while it is under way or recent."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._clock = HostClock()
        self._latest: OrderedDict[Hashable, tuple[int, asyncio.Task[_T]]] = OrderedDict()

    async def get(
        self, key: Hashable, age_s_max: float, call: Callable[[], Coroutine[Any, Any, _T]]
    ) -> _T:
        now_ms = self._clock.elapsed_ms()
        began_ms, task = self._latest.get(key, (0, None))
        if task is None or (
            task.done()
            and (task.cancelled() or task.exception() or now_ms - began_ms >= age_s_max * 1000)
        ):
            task = self._calls.start(call())
            self._latest[key] = now_ms, task
            if len(self._latest) > SHARED_MAX:
                self._latest.popitem(last=False)
        return await asyncio.shield(task)
