"""The `AsyncClient` method that reads run logs from the web processes."""

import asyncio
import base64
import contextlib
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterable

from tocsin import _runlog
from tocsin._log_chunk import LogChunk
from tocsin._transport.addresses import join_address, split_address
from tocsin._transport.channel import Router
from tocsin.client._base import ServiceCalls
from tocsin.errors import NotFound, Unavailable
from tocsin.v1 import log_pb2, run_pb2
from tocsin.v1.log_pb2_grpc import LogServiceStub
lazy from tocsin._transport.web import WebClient, given_urls

QUIET_BACKOFF = 0.75  # polls of a quiet log slow down towards four times POLL_S

_WAITING = (run_pb2.RUN_STATE_PENDING, run_pb2.RUN_STATE_RETRY_WAIT)
_NO_STORES = (
    "the cluster stores no logs, because no node has a `web` address that workers can use; "
    "add one to each node in the cluster file, and restart the nodes one at a time"
)
_STORES_UNREACHABLE = "the log may exist, but no node's `web` address could serve it"

log = logging.getLogger("tocsin")


class LogCalls(ServiceCalls):
    """Reading run logs."""

    async def read_log(
        self, name: str, *, attempt: int | None = None, follow: bool = False
    ) -> AsyncIterator[LogChunk]:
        """Yields the log of one attempt of a run, in order. Needs the operator role.

        If no log is stored or reachable, yields the excerpt from the run's record instead.

        Args:
            attempt: The attempt's number. Default: the latest.
            follow: Wait for the attempt to start, and continue until it ends. For a waiting run,
                the default attempt is then the next one.

        Raises:
            NotFound: The run or attempt does not exist.
            Unavailable: The web processes became unreachable part of the way through.
            ValueError: `attempt` is less than 1.

        Example:
            >>> run = client.trigger("report").wait(timeout=60)
            >>> output = b"".join(bytes(chunk) for chunk in client.read_log(run.name))
        """
        if attempt is not None and attempt < 1:
            raise ValueError(f"attempt is {attempt}: it must be at least 1")
        run, found = await self._attempt(name, attempt or 0, follow)
        token = found.fencing_token
        if urls := await log_urls(self._pool, self.timeout, run.name, token):
            started = False
            follow |= bool(found.outcome)  # a web process may not have seen the end yet
            try:
                async with contextlib.aclosing(self._chunks(urls, run.name, token, follow)) as read:
                    async for chunk in read:
                        started = True
                        yield chunk
                return
            except Unavailable as error:
                if started:
                    raise
                log.warning(
                    "cannot read the full log: %s; set $TOCSIN_WEB_URLS to use other addresses",
                    error,
                )
            problem = _STORES_UNREACHABLE
        else:
            problem = _NO_STORES
        while follow and not found.outcome:
            await asyncio.sleep(_runlog.POLL_S)
            run, found = await self._attempt(name, found.number, follow)
        data, is_whole = _runlog.excerpt(run, found)
        if not is_whole:
            yield LogChunk(0, data, excerpt=True, problem=problem)
        elif data:
            yield LogChunk(0, data)

    async def _attempt(
        self, name: str, number: int, wait: bool
    ) -> tuple[run_pb2.Run, run_pb2.Attempt]:
        request = run_pb2.GetRunRequest(name=name, with_archived=True)
        skipped = None  # the attempt that had already ended when the wait began
        is_first = True
        while True:
            run = (await self._pool.call(lambda s: s.runs.GetRun, request, within=self.timeout)).run
            found = _runlog.find_attempt(run, number)
            may_wait = wait and not run.HasField("end_time")
            if is_first and found and not number and run.state in _WAITING:
                skipped = found.fencing_token
            if found and not (may_wait and found.fencing_token == skipped):
                return run, found
            if not may_wait or 0 < number <= run.attempt_count:
                problem = f"has no attempt {number}" if number else "has not started"
                raise NotFound(f"run {run.name} {problem}", reason="ATTEMPT_NOT_FOUND")
            is_first = False
            await asyncio.sleep(_runlog.POLL_S)

    async def _chunks(
        self, urls: list[str], run: str, token: int, follow: bool
    ) -> AsyncGenerator[LogChunk]:
        offset, first_size, deadline, pause_s = 0, None, None, 0.0
        with contextlib.closing(WebClient(self.timeout)) as web:
            while True:
                body = {"run": run, "fencing_token": token, "offset": offset}
                body["waiting"] = bool(pause_s)
                try:
                    page = await asyncio.to_thread(
                        web.post_any,
                        urls,
                        _runlog.READ_PATH,
                        body,
                        **_runlog.web_access(self._pool),
                    )
                except Unavailable:
                    deadline = deadline or time.monotonic() + self.timeout
                    if first_size is None or time.monotonic() > deadline:
                        raise
                    await asyncio.sleep(_runlog.POLL_S)
                    continue
                deadline = None
                first_size = page["size"] if first_size is None else first_size
                data = base64.b64decode(page["data"])
                chunk = LogChunk(offset, data, page["missing"], page["excerpt"], page["cut_off"])
                if bytes(chunk) or chunk.excerpt:
                    yield chunk
                offset += len(data) + chunk.missing
                if page["done"] or (page["running"] and not follow and offset >= first_size):
                    return
                if offset < page["size"]:
                    pause_s = 0.0
                else:
                    pause_s = _runlog.POLL_S + (0.0 if data else pause_s * QUIET_BACKOFF)
                    await asyncio.sleep(pause_s)


async def log_urls(pool: Router, within: float, run: str = "", token: int = 0) -> list[str]:
    """The web addresses to use for logs; none if the cluster stores no logs."""
    request = log_pb2.LocateLogRequest(run=run, fencing_token=token, stale_ok=not run)
    found = await pool.call(lambda s: LogServiceStub(s.channel).LocateLog, request, within=within)
    if not found.stores:
        return []

    urls = list(found.stores.values())
    if pool.credentials:
        unnamed = (address for name, address in pool.nodes.items() if name == address)
        urls = [*_beside(unnamed, urls), *pool.credentials.current().web, *urls]
    return given_urls() or list(dict.fromkeys(urls))


def _beside(endpoints: Iterable[str], advertised: list[str]) -> list[str]:
    """The nodes' web port on each endpoint's host that is no node's, such as a load balancer.

    These URLs are guesses, so they begin with `http://`: that accepts only a node's certificate.
    """
    hosts, ports = zip(*(split_address(url.partition("://")[2]) for url in advertised), strict=True)
    others = [host for host, _ in map(split_address, endpoints) if host not in hosts]
    return [f"http://{join_address(host, min(ports))}" for host in others]
