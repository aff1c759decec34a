"""The `AsyncClient` methods that call ClusterService."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Mapping
from datetime import datetime
from pathlib import Path

from tocsin import _convert
from tocsin._convert.cluster import from_diagnostics, from_member
from tocsin.client import _backup
from tocsin.client._base import PAGE_SIZE, ServiceCalls
from tocsin.diagnostics import NodeDiagnostics
from tocsin.types import Backup, ClusterStatus, Member, TzdataApplied, TzdataPlan, TzdataStatus
from tocsin.v1 import cluster_pb2


class ClusterCalls(ServiceCalls):
    """Status, members, leadership, backups, clocks and the time zone database."""

    async def cluster_status(self, node_id: str | None = None) -> ClusterStatus:
        """The cluster as one node sees it, also without a leader.

        Args:
            node_id: ask this node only (Unavailable if it does not answer); None: any node.
        """
        if node_id is not None:
            self._require_known(node_id)
        request = cluster_pb2.GetStatusRequest()
        response = await self._pool.call(
            lambda s: s.cluster.GetStatus, request, within=self.timeout, node=node_id
        )
        return _convert.from_status(response)

    async def node_diagnostics(self, node_id: str, *, probe: bool = False) -> NodeDiagnostics:
        """One node's certificates and log format. Needs the monitor role.

        Args:
            probe: also test its disk and its missing links, which can take a few seconds.
        """
        self._require_known(node_id)
        request = cluster_pb2.GetDiagnosticsRequest(probe=probe)
        response = await self._pool.call(
            lambda s: s.cluster.GetDiagnostics, request, within=self.timeout, node=node_id
        )
        return from_diagnostics(response)

    def _require_known(self, node_id: str) -> None:
        if node_id not in self._pool.nodes:
            known = ", ".join(self._pool.nodes)
            raise ValueError(f"{node_id!r} is not a node of this cluster; known nodes: {known}")

    async def list_members(self) -> list[Member]:
        """The members as the leader sees them, with the progress of those that are joining."""
        request = cluster_pb2.ListMembersRequest()
        response = await self._pool.call(
            lambda s: s.cluster.ListMembers, request, within=self.timeout
        )
        return [from_member(member) for member in response.members]

    async def add_member(self, node_id: str, addresses: Mapping[str, str]) -> None:
        """Adds a learner, which the leader promotes when it is ready. A repeat is harmless.

        Args:
            addresses: `host:port` by listener, as in the cluster file: at least "raft" and "api".

        Raises:
            FailedPrecondition: the id or an address is taken, or there already is a learner.
        """
        request = cluster_pb2.AddMemberRequest(node_id=node_id, addresses=addresses)
        await self._pool.call(lambda s: s.cluster.AddMember, request, within=self.timeout)

    async def remove_member(self, node_id: str) -> None:
        """Removes a node permanently. A repeat is harmless.

        Raises:
            NotFound: there is no such node.
            FailedPrecondition: the remaining voters would have no quorum (QUORUM_AT_RISK).
        """
        request = cluster_pb2.RemoveMemberRequest(node_id=node_id)
        await self._pool.call(lambda s: s.cluster.RemoveMember, request, within=self.timeout)

    async def transfer_leadership(self, target_id: str = "") -> str:
        """Makes another node the leader; changes wait meanwhile, for three seconds at most.

        Args:
            target_id: a node; empty for any that is fit and has caught up.

        Returns:
            Id of the node that leads now.

        Raises:
            NotFound: there is no such node.
            FailedPrecondition: it lags (TARGET_NOT_CAUGHT_UP), is not there, or is not fit.
        """
        request = cluster_pb2.TransferLeadershipRequest(target_id=target_id)
        response = await self._pool.call(
            lambda s: s.cluster.TransferLeadership, request, within=self.timeout
        )
        return response.leader_id

    async def backup(
        self,
        path: str | os.PathLike[str],
        *,
        node_id: str | None = None,
        progress: Callable[[int, int], None] | None = None,
    ) -> Backup:
        """Saves the state of one node to a file that `tocsin restore` takes.

        Args:
            path: a file there is replaced, once the new one is whole.
            node_id: take it from this node; None: from the leader, or any node if none is known.
            progress: called with the bytes that have come, and all that will.

        Raises:
            ApiError: the node refused, or it broke off; take it again.
            OSError: the file could not be written.
        """
        node = node_id or await self._pool.choose()
        self._require_known(node)
        request = cluster_pb2.StreamSnapshotRequest()
        parts = self._pool.download(lambda s: s.cluster.StreamSnapshot, request, node=node)
        return await _backup.save(parts, Path(path), node_id=node, progress=progress)

    async def trust_clock(self, node_id: str) -> datetime:
        """Takes one node's wall clock for cluster time, when no majority of them agrees.

        Returns:
            Cluster time now; it may be later than that clock, as it never goes back.

        Raises:
            FailedPrecondition: a majority agrees, or that node's clock was not measured.
        """
        request = cluster_pb2.TrustClockRequest(node_id=node_id)
        response = await self._pool.call(
            lambda s: s.cluster.TrustClock, request, within=self.timeout
        )
        return _convert.from_timestamp(response.cluster_time)

    async def tzdata_status(self) -> TzdataStatus:
        """Which release of the time zone database the cluster plans with, and who has which."""
        response = await self._pool.call(
            lambda s: s.cluster.GetTzdata, cluster_pb2.GetTzdataRequest(), within=self.timeout
        )
        return _convert.from_tzdata_status(response)

    async def plan_tzdata(self) -> AsyncIterator[TzdataPlan]:
        """What the leader's release would move, a page at a time; there is at least one.

        Raises:
            FailedPrecondition: the leader has an older release than the cluster plans with.
        """
        token = ""
        while True:
            request = cluster_pb2.PreviewTzdataRequest(page_size=PAGE_SIZE, page_token=token)
            response = await self._pool.call(
                lambda s: s.cluster.PreviewTzdata, request, within=self.timeout
            )
            yield _convert.from_tzdata_plan(response)
            token = response.next_page_token
            if not token:
                return

    async def apply_tzdata(self) -> TzdataApplied:
        """Plans with the leader's release from now on; its change reaches the jobs by and by.

        Raises:
            FailedPrecondition: not every node has that release, or the cluster plans with a newer
                one.
            Conflict: another wide change goes on.
        """
        response = await self._pool.call(
            lambda s: s.cluster.ApplyTzdata, cluster_pb2.ApplyTzdataRequest(), within=self.timeout
        )
        return _convert.from_tzdata_applied(response)
