"""The `AsyncClient` methods that call RunService."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import Any

from tocsin import _convert
from tocsin._transport.retry import new_request_id
from tocsin.client import _waiting
from tocsin.client._base import PAGE_SIZE, ServiceCalls
from tocsin.errors import RevisionCompacted
from tocsin.types import ItemResult, Run, RunChanges, WideChange
from tocsin.v1 import run_pb2

Progress = Callable[[WideChange], None]


class RunCalls(ServiceCalls):
    """Reading, watching, cancelling and retrying runs.

    A bulk operation continues in the cluster without its caller. The client polls its progress by
    repeating the request with the same request id.
    """

    async def get_run(self, name: str, *, stale_ok: bool = False) -> Run:
        """One run, by `namespace/job/run`."""
        request = run_pb2.GetRunRequest(name=name, stale_ok=stale_ok)
        response = await self._pool.call(lambda s: s.runs.GetRun, request, within=self.timeout)
        return _convert.from_run(response.run)

    async def list_runs(
        self, parent: str = "", filter: str = "", *, stale_ok: bool = False
    ) -> AsyncIterator[Run]:
        """The runs of a job or namespace (or all), newest first, fetched in pages.

        Args:
            filter: terms that must all hold, such as "state=FAILED queue=slow label.team=pay" or
                "ended>=2026-11-29T07:00:00Z".
        """
        token = ""
        while True:
            request = run_pb2.ListRunsRequest(
                parent=parent,
                filter=filter,
                page_size=PAGE_SIZE,
                page_token=token,
                stale_ok=stale_ok,
            )
            page = await self._pool.call(lambda s: s.runs.ListRuns, request, within=self.timeout)
            for run in page.runs:
                yield _convert.from_run(run)
            token = page.next_page_token
            if not token:
                return

    async def watch_runs(
        self, parent: str = "", filter: str = "", from_revision: int = 0
    ) -> AsyncIterator[RunChanges]:
        """Runs as they change, without end; goes on by itself over leader changes.

        Args:
            from_revision: what changed after it; 0: the runs as they are, then changes.

        Raises:
            RevisionCompacted: `from_revision` is too old. If the watch itself falls too far behind,
                it begins anew with the runs as they are.
        """
        revision, leaderless = from_revision, False

        def request() -> run_pb2.WatchRunsRequest:
            return run_pb2.WatchRunsRequest(parent=parent, filter=filter, from_revision=revision)

        while True:
            try:
                async for message in self._pool.stream(
                    lambda s: s.runs.WatchRuns, request, within=self.timeout
                ):
                    revision = max(revision, message.revision)
                    news = message.leaderless != leaderless
                    leaderless = message.leaderless
                    if message.runs or message.caught_up or news:
                        yield _convert.from_changes(message)
            except RevisionCompacted:
                if revision == from_revision:
                    raise
                revision = from_revision = 0

    async def wait_run(self, name: str, timeout: float | None = None) -> Run:
        """Waits until a run has ended, however it ended; leaders may change meanwhile.

        Raises:
            WaitTimeout: it has not, after `timeout` seconds. It is a TimeoutError too.
            NotFound: there is no such run, or it is not kept any more.
        """
        began = asyncio.get_running_loop().time()
        run = await _waiting.read(self, name, timeout)
        if timeout is not None:
            timeout = max(0.0, timeout - (asyncio.get_running_loop().time() - began))
        return (await self.wait_for_runs([run], timeout))[0]

    async def wait_for_runs(
        self, runs: Iterable[Run], timeout: float | None = None, *, check: bool = False
    ) -> list[Run]:
        """Waits until all of these have ended, with one watch for each job; in order.

        Args:
            runs: as `trigger`, `get_run` or `list_runs` gave them.
            check: whether it is an error that one did not succeed.

        Raises:
            WaitTimeout: some have not ended, after `timeout` seconds.
            RunFailed: with `check`: some failed or were cancelled.
            NotFound: one has ended, and is not kept any more.
        """
        ended = await _waiting.ends(self, runs, timeout)
        if check:
            _waiting.checked(ended)
        return ended

    async def cancel_runs(
        self, names: Sequence[str], reason: str = "", *, request_id: str | None = None
    ) -> list[ItemResult]:
        """Asks for the end of runs; one result for each name, in order."""
        request = run_pb2.CancelRunsRequest(
            names=names, reason=reason, request_id=request_id or new_request_id()
        )
        response = await self._pool.call(lambda s: s.runs.CancelRuns, request, within=self.timeout)
        return _convert.from_item_results(response.results)

    async def retry_runs(
        self,
        names: Sequence[str],
        *,
        current_definition: bool = False,
        request_id: str | None = None,
    ) -> list[ItemResult]:
        """Makes runs that failed or were cancelled wait again; one result for each, in order.

        All their attempts are before them, under the same idempotency key.

        Args:
            current_definition: run the job as it is defined now, not as when the run was created.
        """
        request = run_pb2.RetryRunsRequest(
            names=names,
            current_definition=current_definition,
            request_id=request_id or new_request_id(),
        )
        response = await self._pool.call(lambda s: s.runs.RetryRuns, request, within=self.timeout)
        return _convert.from_item_results(response.results)

    async def cancel_matching(
        self,
        filter: str,
        parent: str = "",
        reason: str = "",
        *,
        validate_only: bool = False,
        progress: Progress | None = None,
        request_id: str | None = None,
    ) -> WideChange:
        """Asks for the end of all unfinished runs that match, however many there are.

        Args:
            filter: as for `list_runs`; "*" for all.
            parent: a job, a namespace, or nothing for all.
            validate_only: count them, and change nothing.
            progress: called each time there is news of a change that takes long.
        """
        request = run_pb2.CancelRunsRequest(
            filter=filter,
            parent=parent,
            reason=reason,
            validate_only=validate_only,
            request_id=request_id or new_request_id(),
        )
        return await _to_the_end(
            lambda: self._pool.call(lambda s: s.runs.CancelRuns, request, within=self.timeout),
            progress,
        )

    async def retry_matching(
        self,
        filter: str,
        parent: str = "",
        *,
        current_definition: bool = False,
        validate_only: bool = False,
        progress: Progress | None = None,
        request_id: str | None = None,
    ) -> WideChange:
        """Makes all runs that match and have failed or been cancelled wait again.

        Arguments as for `cancel_matching`. Runs that their start deadline ended are left alone.
        """
        request = run_pb2.RetryRunsRequest(
            filter=filter,
            current_definition=current_definition,
            parent=parent,
            validate_only=validate_only,
            request_id=request_id or new_request_id(),
        )
        return await _to_the_end(
            lambda: self._pool.call(lambda s: s.runs.RetryRuns, request, within=self.timeout),
            progress,
        )


async def _to_the_end(ask: Callable[[], Awaitable[Any]], progress: Progress | None) -> WideChange:
    while True:
        response = await ask()
        change = WideChange(
            matched_count=response.matched_count,
            changed_count=response.changed_count,
            matched_jobs={each.job: each.run_count for each in response.matched_jobs},
        )
        if not response.in_progress:
            return change
        if progress is not None:
            progress(change)
