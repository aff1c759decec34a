"""RunService: reads, cancels, retries, reschedules and watches runs.

Any node serves a watch from its own state. A watch does not buffer changes: it repeatedly reads the
runs that changed after the last revision that it sent. A slow reader therefore costs no memory,
sees each run's newest state instead of every step, and can resume on another node.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from google.rpc import code_pb2
from msgspec.structs import replace

from tocsin.v1 import run_pb2
from tocsin_node import admission
from tocsin_node.admission import Parent, RequestError, Violations, due
from tocsin_node.core import command as commands
from tocsin_node.core import schemas, shares
from tocsin_node.core.command import RequestKey, digest
from tocsin_node.core.model import Run, RunState, namespace_of
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules import runs as core_runs
from tocsin_node.core.rules.resources import splitting
from tocsin_node.core.store.state import State
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.planning.causes import Sees
from tocsin_node.planning.downstream import unmet_because_of
from tocsin_node.replica import Changes, Replica
from tocsin_node.service import _convert, status
from tocsin_node.service._export import export_page
from tocsin_node.service._filters import RunFilter, holds_run, run_filter
from tocsin_node.service._pages import (
    CHECK_EVERY,
    Page,
    Position,
    Slice,
    Slices,
    decode_token,
    encode_token,
)
from tocsin_node.service._run_order import RunOrder
from tocsin_node.service._sweeps import SLICE_RUNS, SweepRequest, Sweeps
from tocsin_node.service.access.caller import ALL, ANONYMOUS, Caller, Role
from tocsin_node.service.access.earlier import hide_earlier
from tocsin_node.service.base import ServiceBase, all_answers
from tocsin_node.service.context import CallContext
from tocsin_node.service.history import export as archived_export
from tocsin_node.service.history.runs import OpenArchive
from tocsin_node.service.node_limit import NodeLimit, holder

HEARTBEAT_MS = 2_000  # time between an idle watch's heartbeats; the API promises at most 5 s
# A watch waits this long after a change, so that a burst of changes is sent in one response.
COALESCE_S = 0.02
PIECE_RUNS = 10_000  # run names that a watch reads at a time
FRAME_RUNS = 500
WATCHES_MAX = 1_000
JOBS_LISTED_MAX = 100  # most jobs listed when cancelling or retrying by filter as a dry run
# A watch revision is normally a log index. One of at least this value encodes a cluster time
# instead, for watches that span shards; see shards/spanning/watch.py.
TIME_BASE = 2**62

_ChangeRequest = run_pb2.CancelRunsRequest | run_pb2.RetryRunsRequest
_Frames = AsyncGenerator[run_pb2.WatchRunsResponse, None]
_Command = Callable[[RequestKey, tuple[str, ...]], commands.Command]
SMALL_PAYLOAD_BYTES = 4096

_WAITING = frozenset({RunState.PENDING, RunState.RETRY_WAIT})

log = logging.getLogger(__name__)


class RunService(ServiceBase):
    """The RPCs of RunService. service/routing.py decides which node handles a unary call."""

    def __init__(
        self,
        replica: Replica,
        slices: Slices,
        dispatcher: Dispatcher,
        open_archive: OpenArchive,
        *,
        knows_leader: Callable[[], bool] = lambda: True,
    ) -> None:
        super().__init__(replica)
        self.watch_by_time: Callable[[run_pb2.WatchRunsRequest, CallContext], _Frames] | None = None
        self._by_creation = RunOrder(
            replica, _position, lambda run: run.create_index, _created_after
        )
        self._knows_leader = knows_leader
        self._slices = slices
        self._dispatcher = dispatcher
        self.open_archive = open_archive
        self.sweeps = Sweeps(replica, slices)
        self._watches: set[_Watch] = set()
        self._watch_limit = NodeLimit(replica, shares.WATCHES, WATCHES_MAX)
        self._closed = False
        replica.subscribe(self._on_changes)

    async def close(self) -> None:
        """Ends watches and bulk cancels or retries, so that the server can stop.

        Their callers resume them on other nodes.
        """
        self._closed = True
        for watch in self._watches:
            watch.changed.set()
        await self.sweeps.close()

    def _on_changes(self, changes: Changes) -> None:
        if changes.runs:
            for watch in self._watches:
                watch.changed.set()

    # -- unary ---------------------------------------------------------------------------------

    async def GetRun(  # noqa: N802
        self, request: run_pb2.GetRunRequest, context: CallContext
    ) -> run_pb2.GetRunResponse:
        faults = Violations()
        name = admission.run_name(request.name, "name", faults)
        faults.refuse_if_any()
        await self._fresh(request.stale_ok, context)
        request.name = name
        return run_pb2.GetRunResponse(run=await self.read(request, context))

    async def read(self, request: run_pb2.GetRunRequest, context: CallContext) -> run_pb2.Run:
        """Returns one run by its full name. Call it after the read barrier."""
        name, sees = request.name, context.caller.sees
        if request.with_archived:
            archive = self.open_archive(context)
            if (found := await archive.get(name)) is not archive.state.runs.get(name):
                proto = archive.shown(found)
                if request.with_payload:
                    with archive.optional():
                        proto.payload = await archive.payload(found)
                return proto
        run = self._replica.state.runs.get(name)
        if run is None or self._is_hidden(name, context):
            raise RequestError("RUN_NOT_FOUND", f"no run {name}", detail={"run": name})
        proto = self.shown(run, sees)
        blockage = self._dispatcher.causes().of_run(run, sees) if run.awaits_needs else None
        if blockage is not None and blockage.is_named:
            proto.blocked_by = blockage.run
        if request.with_payload:
            proto.payload = self._replica.state.payload_of(run)
        return proto

    async def ListRuns(  # noqa: N802
        self, request: run_pb2.ListRunsRequest, context: CallContext
    ) -> run_pb2.ListRunsResponse:
        faults = Violations()
        parent = admission.parent(request.parent, "parent", faults, job_allowed=True)
        wanted = _filter(request.filter, parent, context, faults)
        size = admission.page_size(request.page_size, faults)
        faults.refuse_if_any()
        parent = context.caller.narrow(parent)
        parameters = ("ListRuns", request.parent, request.filter)
        position = decode_token(request.page_token, *parameters)
        await self._fresh(request.stale_ok, context)
        response = run_pb2.ListRunsResponse()
        page, pace, last = Page(size), self._slices.begin(), None
        state = self._replica.state
        names = _own_names(state, parent, wanted)
        if names is None and _may_have_arrivals(state):
            await self._by_creation.update(pace)
            earlier = self._by_creation.before(position or (TIME_BASE, ""))
            newest_first: Iterator[str] = (run.name if run else "" for _, run in earlier)
        else:
            newest_first = _newest_first(
                state, list(state.runs if names is None else names), position
            )
        for at, name in enumerate(newest_first):
            if at % CHECK_EVERY == 0:
                await pace.pause_if_expired()
            run = state.runs.get(name)
            if run is not None and _is_wanted(state, run, parent, wanted):
                proto = self.shown(run)
                if request.with_small_payloads and len(run.payload or b"") <= SMALL_PAYLOAD_BYTES:
                    proto.payload = run.payload or b""
                if not page.takes(proto.ByteSize()):
                    assert last is not None, "the first run always fits"
                    response.next_page_token = encode_token(_position(last), *parameters)
                    break
                response.runs.append(proto)
                last = run
        if request.with_archived:
            archive = self.open_archive(context)
            if end := await archive.extend(response, parent, wanted, after=position, size=size):
                response.next_page_token = encode_token(end, *parameters)
        return response

    async def ExportRuns(  # noqa: N802
        self, request: run_pb2.ExportRunsRequest, context: CallContext
    ) -> run_pb2.ExportRunsResponse:
        parent, wanted, page = await self.admit_export(request, context)
        if request.with_archived:
            archive, after = self.open_archive(context), archived_export.decode(request)
            found = await archived_export.read(archive, after, parent, wanted, page)
            found.response.cursor = archived_export.encode(request, found.scanned)
            return found.response
        state, pace = self._replica.state, self._slices.begin()
        return await export_page(state, request, parent, wanted, page=page, pace=pace)

    async def admit_export(
        self, request: run_pb2.ExportRunsRequest, context: CallContext
    ) -> tuple[Parent, RunFilter, Page]:
        """Validates an export request, and waits until the local state is current.

        Returns the namespaces or job that the caller may export, the filter, and an empty page.
        """
        faults = Violations()
        parent = admission.parent(request.parent, "parent", faults, job_allowed=True)
        wanted = _filter(request.filter, parent, context, faults, is_export=True)
        page = Page(admission.page_size(request.page_size, faults))
        faults.refuse_if_any()
        await self._fresh(False, context)
        # An export must report runs that were evicted, which schemas before 6 do not record.
        self._replica.require_schema(6)
        self._refuse_undone(0)
        return context.caller.narrow(parent), wanted, page

    async def CancelRuns(  # noqa: N802
        self, request: run_pb2.CancelRunsRequest, context: CallContext
    ) -> run_pb2.CancelRunsResponse:
        faults = Violations()
        reason = admission.note(request.reason, "reason", faults)
        names = run_names(request, faults)
        if not request.filter:
            self._check_id(request, faults)
            faults.refuse_if_any()
            if request.validate_only:
                return run_pb2.CancelRunsResponse(
                    **await self._would_change(names, core_runs.cannot_cancel, context)
                )
            return run_pb2.CancelRunsResponse(
                **await self._change_named(
                    request.request_id,
                    names,
                    lambda key, part: commands.CancelRuns(key, part, reason),
                    lambda names: digest("CancelRuns", names, reason),
                    context,
                )
            )
        sweep = _sweep_request(request, context.caller, faults, retry=False, reason=reason)
        return run_pb2.CancelRunsResponse(**await self._sweep(request, sweep, faults, context))

    async def RetryRuns(  # noqa: N802
        self, request: run_pb2.RetryRunsRequest, context: CallContext
    ) -> run_pb2.RetryRunsResponse:
        current = request.current_definition
        method = _retry_method(request)
        faults = Violations()
        names = run_names(request, faults)
        if request.filter and request.downstream:
            faults.add("downstream", "cannot be used with a filter; name the runs")
        if not request.filter:
            self._check_id(request, faults)
            faults.refuse_if_any()
            if request.validate_only:
                refusal = partial(
                    core_runs.cannot_retry,
                    ignore_needs=request.ignore_needs,
                    current_definition=current,
                )
                counts = await self._would_change(names, refusal, context)
                return await self._explain_archived(run_pb2.RetryRunsResponse(**counts), context)
            response = run_pb2.RetryRunsResponse(
                **await self._change_named(
                    request.request_id,
                    names,
                    lambda key, part: commands.RetryRuns(key, part, current, request.ignore_needs),
                    lambda names: digest(method, names),
                    context,
                )
            )
            retried = [each.name for each in response.results if not each.status.code]
            if request.ignore_needs and retried:
                log.info("needs were overridden for %d runs, first %s", len(retried), retried[0])
            if request.downstream:
                response.downstream.extend(await self._retry_downstream(request, retried, context))
            return await self._explain_archived(response, context)
        sweep = _sweep_request(request, context.caller, faults, retry=True)
        sweep = dataclasses.replace(
            sweep,
            current_definition=current,
            ignore_needs=request.ignore_needs,
            include_cancelled_keys=request.include_cancelled_keys,
        )
        response = run_pb2.RetryRunsResponse(**await self._sweep(request, sweep, faults, context))
        response.dropped_count = await self.sweeps.dropped_count(sweep)
        if not response.in_progress:
            skipped = await self.sweeps.obsolete_counts(sweep)
            response.superseded_count, response.cancelled_key_count = skipped
        return response

    async def _explain_archived(
        self, response: run_pb2.RetryRunsResponse, context: CallContext
    ) -> run_pb2.RetryRunsResponse:
        """Says what to do about the runs that were not found because they are archived."""
        missing = [each for each in response.results if each.status.code == code_pb2.NOT_FOUND]
        names = [(each.name, each.name) for each in missing]
        rows = await self.open_archive(context).in_ranges(names, children=True)
        for item, row in zip(missing, rows, strict=True):
            if row is not None:
                item.status.message = (
                    f"run {row.name} is archived, so it cannot be retried; use tocsin job repair "
                    "for a scheduled time, or tocsin job trigger with the run's input"
                )
        return response

    async def RescheduleRun(  # noqa: N802
        self, request: run_pb2.RescheduleRunRequest, context: CallContext
    ) -> run_pb2.RescheduleRunResponse:
        faults, now_ms = Violations(), self._replica.clock.now_ms()
        name = admission.run_name(request.name, "name", faults)
        when = due.when(request, faults, now_ms=now_ms)
        admission.request_id(request.request_id, faults)
        faults.refuse_if_any()
        body = digest("RescheduleRun", name, *when)
        key = self._request_key(context, request.request_id, body, namespace_of(name))
        self._replica.require_schema(commands.RescheduleRun.schema)
        if self._is_hidden(name, context):
            raise RequestError("RUN_NOT_FOUND", f"no run {name}", detail={"run": name})
        await self._execute(commands.RescheduleRun(key, name, *when), context)
        if (run := self._replica.state.runs.get(name)) is None:
            raise RequestError(
                "RUN_NOT_FOUND", f"run {name} is no longer kept", detail={"run": name}
            )
        return run_pb2.RescheduleRunResponse(run=self.shown(run))

    async def check_sweep_id(self, request: _ChangeRequest, context: CallContext) -> int:
        """Checks the request id of a call that cancels or retries by filter.

        Returns the cluster time at which this shard first accepted the request, or 0 if it is new.

        Raises:
            RequestError: REQUEST_ID_REUSED, if a different request used the id. Without
                authentication, an id must be unique across all namespaces. A cluster with shards
                stores ids per namespace, so the ids of every namespace are checked.
        """
        await self._fresh(False, context)
        requests, reason = self._replica.state.requests, getattr(request, "reason", "")
        body = _sweep_digest(request, admission.note(reason, "reason", Violations()))
        key = self._scoped_key(context, request.request_id, body, namespace_of(request.parent))
        if (known := requests.find(key)) is not None:
            is_reused = known.digest != key.digest
        else:
            ids = (f"{owner}/{key.id}" for owner in requests.owners)
            is_reused = context.caller is ANONYMOUS and (
                key.id in requests or any(each in requests for each in ids)
            )
        if is_reused:
            message = f"request id {key.id} was used for another request; use a new id"
            raise RequestError("REQUEST_ID_REUSED", message)
        return known.time_ms if known else 0

    async def _retry_downstream(
        self, request: run_pb2.RetryRunsRequest, retried: list[str], context: CallContext
    ) -> list[run_pb2.ItemResult]:
        """Retries the runs that failed because they needed those in `retried`. Safe to repeat."""
        state, pace = self._replica.state, self._slices.begin()
        causes = filter(None, map(state.runs.get, retried))
        found: list[str] = []
        for name in unmet_because_of(state, causes, context.caller.operates):
            found += [name] if name and not self._is_hidden(name, context) else []
            await pace.pause_if_expired()
        # Retry the furthest downstream first, so that after a leader change a repeat can still find
        # the remaining runs through their failed upstream runs.
        names = tuple(reversed(found))
        body = digest("RetryRuns", names)
        request_id = f"{request.request_id}.{body.hex()[:8]}"
        key = self._scoped_key(context, request_id, body)
        return list(
            reversed(await self._change_in_batches(key, names, commands.RetryRuns, context))
        )

    def _check_id(self, request: _ChangeRequest, faults: Violations) -> None:
        if request.request_id or not request.validate_only:
            admission.request_id(request.request_id, faults)

    def _scoped_key(
        self, context: CallContext, request_id: str, body: bytes, namespace: str = ""
    ) -> RequestKey:
        """Builds the key by which a repeat of this request is recognized.

        With shards, the key is stored under the namespace, so that it goes along when the namespace
        moves to another shard.
        """
        if not (namespace and self._replica.state.sharding.is_sharded):
            return self._request_key(context, request_id, body)
        key = self._request_key(context, request_id, body, namespace)
        return key if key.scope else replace(key, scope=namespace)

    async def _change_named(
        self,
        request_id: str,
        names: tuple[str, ...],
        command: _Command,
        body: Callable[[tuple[str, ...]], bytes],
        context: CallContext,
    ) -> dict[str, Any]:
        """Changes the named runs. With shards, each namespace's runs form a separate request."""
        is_sharded = self._replica.state.sharding.is_sharded
        recalled: list[run_pb2.ItemResult] = []
        if is_sharded and len(set(map(namespace_of, names))) > 1:
            recalled = self._recall(self._scoped_key(context, request_id, body(names)), names)
            names = names[len(recalled) :]
        namespaces = [namespace_of(name) if is_sharded else "" for name in names]
        groups: dict[str, list[str]] = {}
        for namespace, name in zip(namespaces, names, strict=True):
            groups.setdefault(namespace, []).append(name)

        async def change(namespace: str) -> Iterator[run_pb2.ItemResult]:
            own = tuple(groups[namespace])
            key = self._scoped_key(context, request_id, body(own), namespace)
            return iter(await self._change_in_batches(key, own, command, context))

        answers = all_answers(await asyncio.gather(*map(change, groups), return_exceptions=True))
        results = dict(zip(groups, answers, strict=True))
        return _counted(recalled + [next(results[namespace]) for namespace in namespaces])

    async def recall_named(
        self, request: _ChangeRequest, context: CallContext
    ) -> list[run_pb2.ItemResult]:
        """Returns the stored results of a request that was first sent before there were shards.

        The results cover the named runs in order, as far as that first try got.
        """
        names = run_names(request, faults := Violations())
        if isinstance(request, run_pb2.RetryRunsRequest):
            body = digest(_retry_method(request), names)
        else:
            body = digest("CancelRuns", names, admission.note(request.reason, "reason", faults))
        return self._recall(self._scoped_key(context, request.request_id, body), names)

    def _recall(self, key: RequestKey, names: tuple[str, ...]) -> list[run_pb2.ItemResult]:
        """Returns the stored result for each run in the batches already applied under `key`."""
        refusals: list[Reason | None] = []
        while (at := len(refusals)) < len(names):
            known = self._replica.state.requests.find(
                replace(key, id=f"{key.id}.{at}") if at else key
            )
            if known is None or known.digest != key.digest:
                break
            refusals += core_runs.read_refusals(known.subject)
        return list(map(_item, names, refusals))

    async def _change_in_batches(
        self, key: RequestKey, names: tuple[str, ...], command: _Command, context: CallContext
    ) -> list[run_pb2.ItemResult]:
        """Changes the named runs in batches, each one a log entry with its own request id.

        The first batch uses the caller's id. Later batches add a suffix to it, which gives ids that
        no caller can choose. After a leader change, a repeated request gets the stored results of
        the applied batches, and then applies the remaining ones.
        """
        results: list[run_pb2.ItemResult] = []
        while (at := len(results)) < len(names):
            # The rules do not know the caller, so a hidden run gets a name that no run has.
            part = tuple(
                f"{name}/" if self._is_hidden(name, context) else name
                for name in names[at : at + SLICE_RUNS]
            )
            own = key if at == 0 else replace(key, id=f"{key.id}.{at}")
            change = command(own, part)
            # `cancellable` may cut the batch short, to bound the work of one log entry. Do that
            # only from schema 5 on, because an older leader could not answer a repeat of the
            # shortened batch.
            if (
                isinstance(change, commands.CancelRuns)
                and self._replica.state.schema >= schemas.CANCELS_IN_PARTS
            ):
                change = command(own, splitting.cancellable(self._replica.state, part))
            refusals = await self._execute(change, context)
            part = names[at : at + len(refusals)]  # a repeated batch keeps its original length
            results += [_item(name, why) for name, why in zip(part, refusals, strict=True)]
        return results

    async def _would_change(
        self,
        names: tuple[str, ...],
        refusal: Callable[[State, str], Reason | None],
        context: CallContext,
    ) -> dict[str, Any]:
        """The response that changing these runs would give now. Writes nothing."""
        await self._fresh(False, context)
        state = self._replica.state

        def why(name: str) -> Reason | None:
            return Reason.RUN_NOT_FOUND if self._is_hidden(name, context) else refusal(state, name)

        return _counted([_item(name, why(name)) for name in names])

    async def _sweep(
        self,
        request: _ChangeRequest,
        sweep: SweepRequest,
        faults: Violations,
        context: CallContext,
    ) -> dict[str, Any]:
        """Changes the runs that match a filter, or only counts them for `validate_only`."""
        self._check_id(request, faults)
        faults.refuse_if_any()
        await self._fresh(False, context)
        if request.validate_only:
            by_job, timer_count = await self.sweeps.count(sweep)
            most = sorted(by_job.items(), key=lambda item: (-item[1], item[0]))[:JOBS_LISTED_MAX]
            return {
                "matched_count": by_job.total(),
                "matched_jobs": [
                    run_pb2.MatchedJob(job=job, run_count=count) for job, count in most
                ],
            } | ({} if sweep.retry else {"timer_count": timer_count})
        if request.parent and self._replica.state.sharding.is_sharded:
            await self.check_sweep_id(request, context)
        body = _sweep_digest(request, sweep.reason)
        key = self._scoped_key(context, request.request_id, body, namespace_of(request.parent))
        whose = holder(context.caller, sweep.parent.namespace)
        if context.accepted_ms:
            sweep = sweep.as_of(context.accepted_ms)
        swept = await self.sweeps.change(key, sweep, holder=whose, timeout=context.timeout_s())
        own_count = swept.matched_count
        if swept.done and not request.parent:
            swept = await self.sweeps.change_arrived(
                key, sweep, swept, holder=whose, timeout=context.timeout_s()
            )
        knows_timers = not sweep.retry and swept.matched_count == own_count
        return {
            "matched_count": swept.matched_count,
            "changed_count": swept.changed_count,
            "in_progress": not swept.done,
        } | ({"timer_count": self.sweeps.timer_count(key)} if knows_timers else {})

    def shown(self, run: Run, sees: Sees | None = None) -> run_pb2.Run:
        """Converts a run, adding why it waits and its progress, which only the leader knows."""
        waits_for = self._dispatcher.explain(run, sees) if run.state in _WAITING else ""
        progress = 0.0
        if run.state is RunState.LEASED:
            progress = self._dispatcher.progress.get(run.name, 0.0)
        proto = _convert.run(self._replica.state, run, waits_for=waits_for, progress=progress)
        if run.state is RunState.PENDING and run.origin.is_deferred:
            proto.deferred = run.ready_time_ms > self._replica.clock.now_ms()
        return proto

    # -- watch ---------------------------------------------------------------------------------

    async def WatchRuns(  # noqa: N802
        self, request: run_pb2.WatchRunsRequest, context: CallContext
    ) -> _Frames:
        is_sharded = self._replica.state.sharding.is_sharded
        if request.from_revision >= TIME_BASE and is_sharded and self.watch_by_time is not None:
            async with aclosing(self.watch_by_time(request, context)) as frames:
                async for frame in frames:
                    yield frame
            return
        faults = Violations()
        parent = admission.parent(request.parent, "parent", faults, job_allowed=True)
        wanted = _filter(request.filter, parent, context, faults)
        if request.from_revision < 0:
            faults.expected("from_revision", request.from_revision, "0, or a revision")
        faults.refuse_if_any()
        self._refuse_undone(request.from_revision)
        watch = _Watch(
            context.caller.narrow(parent), wanted, request.from_revision, asyncio.Event()
        )
        with self._watch_limit.hold(holder(context.caller, parent.namespace)):
            self._watches.add(watch)
            try:
                async for frame in self._frames(watch):
                    await hide_earlier(frame, self._replica, context)
                    yield frame
            finally:
                self._watches.discard(watch)

    def _refuse_undone(self, revision: int) -> None:
        """Raises RequestError if a watch that resumes at `revision` could miss changes.

        That is so if the cluster was restored after that revision, or no longer keeps the changes
        since then. It also raises while a restored cluster is not ready yet.
        """
        state, incarnation = self._replica.state, self._replica.engine.cluster_incarnation
        if incarnation not in ("", state.incarnation):
            raise RequestError("LEADER_NOT_READY", "the restored cluster is not ready yet; retry")
        if state.restored is not None and 0 < revision < state.restored.index:
            raise RequestError(
                "REVISION_COMPACTED",
                "the cluster was restored from a backup after this revision; list runs, then "
                "watch from the new revision",
                detail={"oldest_revision": str(state.restored.index)},
            )
        if 0 < revision < state.feed.dropped_revision:
            # The watch may have missed changes to runs that have since been evicted.
            raise RequestError(
                "REVISION_COMPACTED",
                "changes since this revision are no longer kept; list runs, then watch from the "
                "new revision",
                detail={"oldest_revision": str(state.feed.dropped_revision)},
            )

    async def _frames(self, watch: _Watch) -> _Frames:
        """Yields the changes since the watch's revision, then follows new ones until closed."""
        clock = self._replica.clock
        existed_until = max(self._replica.state.index, watch.revision)
        caught_up = False
        sent_ms = clock.elapsed_ms()
        while not self._closed:
            watch.changed.clear()
            async for frame in self._next_changes(watch):
                yield frame
                sent_ms = clock.elapsed_ms()
            silent_ms = clock.elapsed_ms() - sent_ms
            if not caught_up and watch.revision >= existed_until:
                caught_up = True
                yield run_pb2.WatchRunsResponse(revision=watch.revision, caught_up=True)
                sent_ms = clock.elapsed_ms()
            elif silent_ms >= HEARTBEAT_MS:
                leaderless = not self._knows_leader()
                yield run_pb2.WatchRunsResponse(
                    revision=watch.revision, heartbeat=True, leaderless=leaderless
                )
                sent_ms = clock.elapsed_ms()
            elif await _is_set_within(watch.changed, (HEARTBEAT_MS - silent_ms) / 1_000):
                await asyncio.sleep(COALESCE_S)
        raise RequestError("SHUTTING_DOWN", "this node is stopping; resume on another node")

    async def _next_changes(self, watch: _Watch) -> _Frames:
        """Yields the next batch of changes after the watch's revision, oldest first.

        Advances the revision past the batch, even if no run in it matches and nothing is sent.
        """
        state = self._replica.state
        pace = self._slices.begin()
        until = state.index
        piece = state.feed.changed_after(watch.revision, PIECE_RUNS)
        if piece is None:
            piece, until = await self._changed_before_feed(watch, pace)
        if not piece:
            watch.revision = max(watch.revision, until)
            if until < state.index:
                watch.changed.set()
            return
        watch.changed.set()  # more changes may follow this batch, so do not sleep after it
        # Read the revisions before sending anything. A run that changes while frames are being sent
        # is sent again in a later batch.
        revisions = [state.runs[name].revision for name in piece]
        frame, page = run_pb2.WatchRunsResponse(), Page(FRAME_RUNS)
        for at, name in enumerate(piece):
            if at % CHECK_EVERY == 0:
                await pace.pause_if_expired()
            run = state.runs.get(name)
            if run is not None and _is_wanted(state, run, watch.parent, watch.filter):
                proto = self.shown(run)
                if not page.takes(proto.ByteSize()):
                    # The frame is full. It reports the revision before this run's, because a watch
                    # that resumes from it must still get this run.
                    watch.revision = max(watch.revision, revisions[at] - 1)
                    frame.revision = watch.revision
                    yield frame
                    frame, page = run_pb2.WatchRunsResponse(), Page(FRAME_RUNS)
                    page.takes(proto.ByteSize())
                frame.runs.append(proto)
        watch.revision = max(watch.revision, revisions[-1])
        if frame.runs:
            frame.revision = watch.revision
            yield frame

    async def _changed_before_feed(self, watch: _Watch, pace: Slice) -> tuple[list[str], int]:
        """Returns the next batch of changed runs for a watch that is too far behind for the feed.

        The feed (`state.feed`) lists only recent changes. So this method scans all runs once into
        `watch.backlog`, and takes batches from there. It also returns the log index that the scan
        covers.
        """
        runs = self._replica.state.runs
        if not watch.backlog:
            watch.backlog_until = self._replica.state.index
            by_revision: dict[int, list[str]] = {}
            for at, run in enumerate(list(runs.values())):
                if at % CHECK_EVERY == 0:
                    await pace.pause_if_expired()
                if watch.revision < run.revision <= watch.backlog_until:
                    by_revision.setdefault(run.revision, []).append(run.name)
            watch.backlog.extend(sorted(by_revision.items()))
        names: list[str] = []
        while watch.backlog and len(names) < PIECE_RUNS:
            revision, changed = watch.backlog.popleft()
            for name in changed:  # a run that has changed since the scan is left for a later batch
                found = runs.get(name)
                if found is not None and found.revision == revision:
                    names.append(name)
        return names, watch.backlog_until


@dataclass(eq=False, slots=True)
class _Watch:
    """One watch stream: its filter, the revision up to which it has sent, and its wake-up event."""

    parent: Parent
    filter: RunFilter
    revision: int
    changed: asyncio.Event
    # For a watch whose revision is older than `state.feed`: the runs still to send, by the revision
    # of their last change, oldest first.
    backlog: deque[tuple[int, list[str]]] = field(default_factory=deque)
    backlog_until: int = 0


def _retry_method(request: run_pb2.RetryRunsRequest) -> str:
    method = "RetryRuns/current" if request.current_definition else "RetryRuns"
    method += "/cancelled-keys" * request.include_cancelled_keys
    return method + "/ignore-needs" * request.ignore_needs + "/downstream" * request.downstream


def _sweep_digest(request: _ChangeRequest, reason: str) -> bytes:
    if isinstance(request, run_pb2.RetryRunsRequest):
        return digest(_retry_method(request), request.parent, request.filter)
    return digest("CancelRuns", request.parent, request.filter, reason)


async def _is_set_within(event: asyncio.Event, timeout: float) -> bool:
    try:
        async with asyncio.timeout(timeout):
            await event.wait()
    except TimeoutError:
        return False
    return True


def _filter(
    text: str, parent: Parent, context: CallContext, faults: Violations, *, is_export: bool = False
) -> RunFilter:
    """Parses the filter of a list, export or watch.

    Only operators may see parameters and keys. A term about one raises PERMISSION_DENIED if the
    caller is not an operator for any of the requested runs.
    """

    def operates(job: str) -> bool:
        return context.caller.operates(job)  # The caller's roles can change during a watch.

    wanted = run_filter(text, faults, is_export=is_export, operates=operates)
    if (wanted.reads_params or wanted.key) and not faults.found:
        caller, purpose = context.caller, f"to filter by a {'key' if wanted.key else 'parameter'}"
        namespace = namespace_of(parent.job) if parent.job else parent.namespace
        if namespace or not caller.scopes[Role.OPERATOR]:
            caller.require(Role.OPERATOR, namespace or ALL, purpose)
    return wanted


def _is_wanted(state: State, run: Run, parent: Parent, wanted: RunFilter) -> bool:
    return holds_run(state, parent, run) and wanted.matches(run, state.spec_of(run))


def _own_names(state: State, parent: Parent, wanted: RunFilter) -> Iterable[str] | None:
    """Returns the runs of the requested job or parent run, oldest first, from an index.

    Returns None if no index fits the request, so that all runs must be scanned.
    """
    if wanted.parent:
        return state.families.children.get(wanted.parent, ())
    if wanted.key and parent.job:
        return state.keyed.names(parent.job, wanted.key)
    own = state.run_indexes.get(parent.job)
    if not parent.job or (wanted.with_children and own is not None and own.children is not None):
        return None  # Only `state.runs` has a job's runs and their children in one order.
    return state.runs_by_job.get(parent.job, ())


def _may_have_arrivals(state: State) -> bool:
    """Whether runs may have moved here from another shard, and so be out of creation order.

    A restore erases the record of past moves, so this is true for any restored shard.
    """
    is_restored = state.sharding.is_sharded and state.restored is not None
    return state.moves.arrival is not None or is_restored


def _position(run: Run) -> Position:
    return run.create_time_ms, run.name


def _created_after(state: State, index: int) -> list[str]:
    names = list(state.runs)
    return names[bisect_right(names, index, key=lambda name: state.runs[name].create_index) :]


def _newest_first(state: State, names: list[str], after: Position | None) -> Iterator[str]:
    """Yields run names after a position, by creation time and then name, both descending.

    `names` is a copy, so runs that are created or evicted meanwhile do not disturb the scan.
    """
    end = len(names)
    if after is not None:
        end = bisect_right(names, after[0], key=lambda name: state.runs[name].create_time_ms)
    while end > 0:
        # Find the group of runs that were created at the same time.
        time_ms = _create_time_ms(state, names[end - 1])
        start = end - 1
        while start > 0 and _create_time_ms(state, names[start - 1]) in (time_ms, None):
            start -= 1
        group = sorted(names[start:end], reverse=True)
        end = start
        for name in group:
            if after is None or (time_ms or 0, name) < after:
                yield name


def _create_time_ms(state: State, name: str) -> int | None:
    """When a run was created; None if it has been evicted."""
    run = state.runs.get(name)
    return None if run is None else run.create_time_ms


def run_names(request: _ChangeRequest, faults: Violations) -> tuple[str, ...]:
    """The validated run names of a request; empty if it uses a filter."""
    if request.filter:
        if request.names:
            faults.add("filter", "specify either names or a filter")
        return ()
    if request.parent:
        faults.add(
            "parent", "got a parent without a filter; use the filter * to match all its runs"
        )
    most = admission.CANCEL_NAMES_MAX
    if not 1 <= len(request.names) <= most:
        faults.add("names", f"got {len(request.names)} names, allowed: 1 to {most}, or a filter")
    return tuple(
        admission.run_name(name, f"names[{number}]", faults)
        for number, name in enumerate(request.names[:most])
    )


def _sweep_request(
    request: _ChangeRequest, caller: Caller, faults: Violations, *, retry: bool, reason: str = ""
) -> SweepRequest:
    parent = admission.parent(request.parent, "parent", faults, job_allowed=True)
    wanted = run_filter(request.filter, faults, operates=caller.operates)
    return SweepRequest(retry, caller.narrow(parent, Role.OPERATOR), wanted, reason)


def _counted(results: list[run_pb2.ItemResult]) -> dict[str, Any]:
    changed = sum(result.status.code == 0 for result in results)
    return {"results": results, "matched_count": len(results), "changed_count": changed}


def _item(name: str, refused: Reason | None) -> run_pb2.ItemResult:
    item = run_pb2.ItemResult(name=name)
    if refused is not None:
        item.status.CopyFrom(_item_status(name, refused))
    return item


def _item_status(name: str, reason: Reason) -> Any:
    messages = {
        Reason.RUN_NOT_FOUND: f"no run {name}",
        Reason.RUN_FINISHED: f"run {name} has already ended",
        Reason.RUN_NOT_ENDED: f"run {name} has not ended, so it cannot be retried",
        Reason.RUN_SUCCEEDED: f"run {name} has succeeded; trigger its job to run it again",
        Reason.RUN_ERASED: f"the input of run {name} was erased after limits.run_retention; "
        "trigger the job instead",
        Reason.RUN_LAPSED: f"run {name} missed its start deadline or was handled before a "
        "restore, so its occurrence is recorded as skipped; backfill that time instead, with "
        "--again if it was handled",
        Reason.RUN_IS_CHILD: f"run {name} is a child; retry {name.partition('@')[0]}, which "
        "repeats only the children that did not succeed",
        Reason.PARTS_CHANGED: f"run {name} has other parts or hosts than its job has now; retry "
        "it with its own definition, or run the job again",
        Reason.PARAMS_CHANGED: f"run {name} has values that its job's current parameters do not "
        "allow; retry it with its own definition, or trigger the job again",
        Reason.SHARDS_TIED: f"the queue of run {name} now has a limit that this shard does not "
        "count; retry it with its job's current definition",
        Reason.QUOTA_EXCEEDED: f"run {name} was not retried: too many runs are pending, or "
        "their payloads are too large",
    }
    rejected = Rejected(reason, messages.get(reason, str(reason)), {"run": name})
    return status.to_status(status.of_rejected(rejected))
