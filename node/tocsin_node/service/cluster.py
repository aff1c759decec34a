"""ClusterService: status, backups, clock and tzdata control, and leadership transfer.

Any node serves status and backups itself, even without a quorum. The leader handles transfers.
"""

import asyncio
import hashlib
import importlib.metadata
import logging
import os
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from pathlib import Path

from tocsin.v1 import cluster_pb2
from tocsin_node.admission import RequestError, shown
from tocsin_node.clock.cluster_time import MajorityDisagrees, NotMeasured, Source
from tocsin_node.core.command import SCHEMA, UseSchema
from tocsin_node.core.sharding import HOME
from tocsin_node.fitness import NodeFitness
from tocsin_node.leader.byte_limits import limit_warnings
from tocsin_node.leader.clock_keeper import record_base
from tocsin_node.monitoring.coverage import awaits_standbys, coverage
from tocsin_node.raft.errors import (
    DiskFull,
    RaftError,
    SnapshotFailed,
    TransferFailed,
    TransferReason,
)
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.runtime.tasks import spawn
from tocsin_node.service import _convert
from tocsin_node.service._tzdata import Tzdata
from tocsin_node.service.access.counts import restrict_status
from tocsin_node.service.context import CallContext
from tocsin_node.service.diagnostics import DiagnosticMethods
from tocsin_node.service.members import MemberMethods
from tocsin_node.service.routing import LeaderStatus

# Writes wait during a leadership transfer, so its duration is limited.
TRANSFER_TIMEOUT_S = 3.0
# A transfer is refused at once if its target is more than this many log entries behind.
TRANSFER_LAG_MAX = 10_000
BACKUP_CHUNK_BYTES = 1024 * 1024

log = logging.getLogger(__name__)


class ClusterService(MemberMethods, DiagnosticMethods):
    """Implements ClusterService.

    Args:
        folder: holds backups while they are sent. The node removes leftovers at startup.
        worker_count: counts the workers connected to this node that serve any of the given queues.
            Given None, it counts all workers.
    """

    def __init__(
        self,
        replica: Replica,
        leadership: LeaderStatus,
        fitness: NodeFitness,
        tzdata: Tzdata,
        *,
        folder: Path,
        worker_count: Callable[[frozenset[str] | None], int],
    ) -> None:
        self._replica = replica
        self._fitness = fitness
        self._tzdata = tzdata
        self._leadership = leadership
        self._folder = folder
        self._worker_count = worker_count
        self._backing_up = False
        # Set by `Services`; see `OnlineBackup.unsharded`.
        self.around_backup: Callable[[], AbstractAsyncContextManager[None]] = nullcontext
        self.standby_warnings: Callable[[], list[str]] = list
        self._began_ms = replica.clock.elapsed_ms()
        self._version = importlib.metadata.version("tocsin")

    async def RequireSchema(  # noqa: N802
        self, request: cluster_pb2.RequireSchemaRequest, context: CallContext
    ) -> cluster_pb2.RequireSchemaResponse:
        if request.schema > SCHEMA:
            raise RequestError("SCHEMA_TOO_OLD", f"the leader supports schemas up to {SCHEMA}")
        self._replica.require_schema(request.schema)
        return cluster_pb2.RequireSchemaResponse()

    async def FinalizeUpgrade(  # noqa: N802
        self, request: cluster_pb2.FinalizeUpgradeRequest, context: CallContext
    ) -> cluster_pb2.FinalizeUpgradeResponse:
        replica = self._replica
        if replica.state.schema < SCHEMA:
            peers = replica.engine.peer_status()
            # A member that is down may have been rolled back since it last connected.
            if down := ", ".join(peer.id for peer in peers if not peer.reachable):
                message = f"every member must be running, and the leader has no link to {down}"
                raise RequestError("MEMBER_NOT_REACHABLE", message)
            if older := ", ".join(peer.id for peer in peers if (peer.schema or 0) < SCHEMA):
                message = f"schema {SCHEMA} is not supported by {older}: upgrade all nodes"
                raise RequestError("SCHEMA_TOO_OLD", message)
            log.info("finalizing the upgrade to command schema %d, as requested", SCHEMA)
            await replica.execute(UseSchema(SCHEMA), timeout=context.timeout_s(), reserved=True)
        return cluster_pb2.FinalizeUpgradeResponse(schema=replica.state.schema)

    async def GetStatus(  # noqa: N802
        self, request: cluster_pb2.GetStatusRequest, context: CallContext
    ) -> cluster_pb2.GetStatusResponse:
        replica, engine, state = self._replica, self._replica.engine, self._replica.state
        config = replica.config
        members = self._members(self._leadership.leader_id)
        up = sum(member.reachable and not member.learner for member in members)
        response = cluster_pb2.GetStatusResponse(
            cluster_id=config.cluster_id,
            node_id=self._leadership.node_id,
            leader_id=self._leadership.leader_id or "",
            term=engine.term,
            commit_index=engine.commit_index,
            applied_index=engine.applied_index,
            has_quorum=up >= engine.members.quorum,
            members=members,
            membership_index=engine.members.configuration.index,
            job_count=len(state.jobs),
            active_run_count=len(state.waiting) + len(state.leases),
            worker_count=self._worker_count(context.caller.visible_queues(state.access)),
            version=self._version,
            process_id=os.getpid(),
            incarnation=state.incarnation,
            rejoining=not engine.has_vote,
            alert_count=state.alerts.count(),
            dead_letter_count=state.failed_count,
            tzdata_version=state.tzdata,
            standby_count=engine.fitness().standbys,
            standby_coverage=coverage(engine),
            awaits_standbys=awaits_standbys(engine),
            warnings=limit_warnings(replica),
            alarms=self._fitness.alarms(leads=self._leadership.serves),
        )
        if self._leadership.serves and context.caller.sees_totals:
            response.warnings.extend(self.standby_warnings())
        if (restored := state.restored) is not None:
            proto = response.restored
            proto.index, proto.in_flight_count = restored.index, restored.in_flight_count
            proto.in_flight_runs.extend(restored.in_flight)
            _convert.put_time(proto.restore_time, restored.time_ms)
        if self._leadership.serves:
            response.clock_source = replica.clock.source if replica.clock.is_known else Source.NONE
            response.trusted_node = replica.clock.trusted_node
        elif state.base is not None:
            response.clock_source, response.trusted_node = state.base.source, state.base.node_id
        response.uptime.FromMilliseconds(replica.clock.elapsed_ms() - self._began_ms)
        _convert.put_time(response.cluster_time, replica.clock.now_ms())
        await restrict_status(response, state, context.caller, TimeSlice(self._replica.clock))
        return response

    async def TrustClock(  # noqa: N802
        self, request: cluster_pb2.TrustClockRequest, context: CallContext
    ) -> cluster_pb2.TrustClockResponse:
        clock, node_id = self._replica.clock, request.node_id
        if node_id not in self._replica.engine.members:
            raise RequestError(
                "NODE_NOT_FOUND",
                f"there is no node {shown(node_id)}",
                detail={"node": node_id[:64]},  # not quoted, because programs read this field
            )
        # Confirm leadership first, so that a deposed leader changes nothing.
        await self._replica.engine.confirm_leadership(timeout=context.timeout_s())
        try:
            clock.trust(node_id)
        except MajorityDisagrees as agreed:
            raise RequestError(
                "CLOCK_KNOWN",
                f"a majority of wall clocks ({agreed}) already agree; correct the other clocks",
            ) from None
        except NotMeasured:
            raise RequestError(
                "NODE_NOT_MEASURED",
                f"the wall clock of {node_id} has not been measured recently; check that the node "
                "is reachable",
            ) from None
        log.warning("using the wall clock of node %s as cluster time, as requested", node_id)
        await record_base(self._replica)
        response = cluster_pb2.TrustClockResponse()
        _convert.put_time(response.cluster_time, clock.now_ms())
        return response

    # -- time zones ------------------------------------------------------------------------------

    async def GetTzdata(  # noqa: N802
        self, request: cluster_pb2.GetTzdataRequest, context: CallContext
    ) -> cluster_pb2.GetTzdataResponse:
        await self._replica.engine.read_barrier(timeout=context.timeout_s())
        return await self._tzdata.status()

    async def PreviewTzdata(  # noqa: N802
        self, request: cluster_pb2.PreviewTzdataRequest, context: CallContext
    ) -> cluster_pb2.PreviewTzdataResponse:
        await self._replica.engine.read_barrier(timeout=context.timeout_s())
        return await self._tzdata.preview(request)

    async def ApplyTzdata(  # noqa: N802
        self, request: cluster_pb2.ApplyTzdataRequest, context: CallContext
    ) -> cluster_pb2.ApplyTzdataResponse:
        return await self._tzdata.apply(timeout=context.timeout_s())

    # -- leadership ------------------------------------------------------------------------------

    async def TransferLeadership(  # noqa: N802
        self, request: cluster_pb2.TransferLeadershipRequest, context: CallContext
    ) -> cluster_pb2.TransferLeadershipResponse:
        engine, target_id = self._replica.engine, request.target_id
        if target_id and target_id not in self._replica.engine.members:
            raise RequestError("MEMBER_NOT_FOUND", f"there is no node {shown(target_id)}")
        self._refuse_far_behind(target_id)
        timeout = min(TRANSFER_TIMEOUT_S, context.timeout_s())
        leader_id = await engine.transfer(target_id or None, timeout=timeout)
        if self.shards is not None:
            await self.shards.keep_leader(leader_id)
        return cluster_pb2.TransferLeadershipResponse(leader_id=leader_id, term=engine.term)

    def _refuse_far_behind(self, target_id: str) -> None:
        """Refuses a transfer that cannot succeed soon, before it makes writes wait."""
        engine = self._replica.engine
        for peer in engine.peer_status():
            if peer.id != target_id:
                continue
            if not peer.reachable:
                reason = TransferReason.TARGET_NOT_REACHABLE
                raise TransferFailed(reason, f"node {target_id} is not connected to the leader")
            lag = engine.last_index - (peer.match_index or 0)
            if lag > TRANSFER_LAG_MAX:
                reason = TransferReason.TARGET_NOT_CAUGHT_UP
                raise TransferFailed(reason, f"node {target_id} is {lag} entries behind")

    # -- backups ---------------------------------------------------------------------------------

    async def StreamSnapshot(  # noqa: N802
        self, request: cluster_pb2.StreamSnapshotRequest, context: CallContext
    ) -> AsyncIterator[cluster_pb2.StreamSnapshotResponse]:
        """Streams a backup from a temporary file, because the state changes while it is sent."""
        if self._backing_up:
            raise RequestError(
                "OVERLOADED", "a backup is already in progress on this node; try another node"
            )
        if self._replica.engine.disk_low:
            raise DiskFull("not enough disk space for a backup on this node; try another node")
        self._backing_up = True
        file = self._folder / "snapshots" / f"backup-{secrets.token_hex(8)}.tmp"
        writing = None
        try:
            is_part = self._has_shards()
            async with nullcontext() if is_part else self.around_backup():
                writing = spawn(
                    self._replica.engine.backup(file), "writing a backup", expected=(RaftError,)
                )
                # Finish the write even if the call is cancelled, and remove the file afterwards.
                snapshot = await asyncio.shield(writing)
                if not is_part and self._has_shards():
                    raise RequestError(
                        "SHARD_UNAVAILABLE", "the backup failed: a shard was added; take it again"
                    )
                async for part in _parts(file, snapshot.at):
                    yield part
        finally:
            if writing is None or writing.done():
                self._forget(file)
            else:
                writing.add_done_callback(lambda _: self._forget(file))

    def _has_shards(self) -> bool:
        replica = self._replica
        return replica.config.shard_id != HOME or len(replica.state.sharding.active()) > 1

    def _forget(self, file: Path) -> None:
        self._backing_up = False
        # Deleting a large file is slow, so do it in a thread.
        asyncio.get_running_loop().run_in_executor(None, lambda: file.unlink(missing_ok=True))


async def _parts(file: Path, index: int) -> AsyncIterator[cluster_pb2.StreamSnapshotResponse]:
    """Yields a file in chunks, then its checksum."""
    checksum = hashlib.sha256()
    with file.open("rb") as source:
        total_bytes = os.fstat(source.fileno()).st_size

        def read() -> bytes:
            piece = source.read(BACKUP_CHUNK_BYTES)
            checksum.update(piece)
            return piece

        sent = 0
        while piece := await asyncio.to_thread(read):
            sent += len(piece)
            yield cluster_pb2.StreamSnapshotResponse(
                chunk=piece, total_bytes=total_bytes, applied_index=index
            )
    if sent != total_bytes:
        raise SnapshotFailed(f"could read only {sent} of {total_bytes} bytes")
    yield cluster_pb2.StreamSnapshotResponse(
        total_bytes=total_bytes, applied_index=index, sha256=checksum.digest()
    )
