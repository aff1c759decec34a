"""The `AsyncClient` methods that call ClusterService."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Mapping
from datetime import datetime
from pathlib import Path

from tocsin import _convert
from tocsin.client import _backup
from tocsin.client._base import PAGE_SIZE, ServiceCalls
from tocsin.diagnostics import NodeDiagnostics
from tocsin.errors import ApiError
from tocsin.types import Backup, ClusterStatus, Member, TzdataApplied, TzdataPlan, TzdataStatus
from tocsin.v1 import cluster_pb2

SURVEY_WITHIN = 2.0  # seconds for a node to say how current it is


class ClusterCalls(ServiceCalls):
    """Status, members, leadership, backups, clocks and the time zone database."""

    async def cluster_status(self, node_id: str | None = None) -> ClusterStatus:
        """Returns the cluster's status as one node sees it. Works without a leader.

        Args:
            node_id: Ask only this node. Default: any node.

        Raises:
            Unavailable: The node does not respond.
            ValueError: `node_id` is not in `nodes`.

        Example:
            >>> status = client.cluster_status()
            >>> status.leader_id, status.has_quorum, status.job_count
            ('n1', True, 1)
        """
        if node_id is not None:
            self._require_known(node_id)
        request = cluster_pb2.GetStatusRequest()
        response = await self._pool.call(
            lambda s: s.cluster.GetStatus, request, within=self.timeout, node=node_id
        )
        return _convert.read(ClusterStatus, response)

    async def node_diagnostics(
        self, node_id: str, *, probe: bool = False, compare_states: bool = False
    ) -> NodeDiagnostics:
        """Returns one node's certificates and log format. Needs the monitor role.

        Args:
            probe: Also test its disk and its missing links, which can take a few seconds.
            compare_states: If the node leads, have every member hash its state after the same log
                entry. Later calls to each member return the result in `state_digest`.

        Raises:
            ValueError: `node_id` is not in `nodes`.
        """
        self._require_known(node_id)
        request = cluster_pb2.GetDiagnosticsRequest(probe=probe, compare_states=compare_states)
        response = await self._pool.call(
            lambda s: s.cluster.GetDiagnostics, request, within=self.timeout, node=node_id
        )
        return _convert.read(NodeDiagnostics, response)

    def _require_known(self, node_id: str) -> None:
        if node_id not in self._pool.nodes:
            known = ", ".join(self._pool.nodes)
            raise ValueError(f"{node_id!r} is not a node of this cluster; known nodes: {known}")

    async def list_members(self) -> list[Member]:
        """Returns the members as the leader sees them, with the progress of any that is joining."""
        request = cluster_pb2.ListMembersRequest()
        response = await self._pool.call(
            lambda s: s.cluster.ListMembers, request, within=self.timeout
        )
        return [_convert.read(Member, member) for member in response.members]

    async def add_member(self, node_id: str, addresses: Mapping[str, str]) -> None:
        """Adds a learner, which the leader promotes when it is ready. Safe to repeat.

        Args:
            addresses: `host:port` by listener, as in the cluster file. `raft` and `api` are
                required.

        Raises:
            FailedPrecondition: The ID or an address is taken, or there already is a learner.
        """
        request = cluster_pb2.AddMemberRequest(node_id=node_id, addresses=addresses)
        await self._pool.call(lambda s: s.cluster.AddMember, request, within=self.timeout)

    async def remove_member(self, node_id: str) -> None:
        """Removes a node permanently. Safe to repeat.

        Raises:
            NotFound: The node is not a member.
            FailedPrecondition: The remaining voters would have no quorum (QUORUM_AT_RISK).
        """
        request = cluster_pb2.RemoveMemberRequest(node_id=node_id)
        await self._pool.call(lambda s: s.cluster.RemoveMember, request, within=self.timeout)

    async def transfer_leadership(self, target_id: str = "", *, shard: int | None = None) -> str:
        """Makes another node the leader, and returns its ID. Writes wait for up to 3 seconds.

        Args:
            target_id: The node to make leader. Default: any node that is fit and caught up.
            shard: Default: the shard whose ports the client was given, normally home.

        Raises:
            NotFound: The node is not a member.
            FailedPrecondition: The node lags (TARGET_NOT_CAUGHT_UP), is unreachable or is unfit.
        """
        request = cluster_pb2.TransferLeadershipRequest(target_id=target_id)
        with contextlib.nullcontext() if shard is None else self._pinned(shard):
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
        """Saves one node's state to a file for `tocsin restore`.

        Args:
            path: An existing file is replaced only once the backup is complete.
            node_id: The node to back up. Default: the leader, or else the most current node.
            progress: Called with the bytes received and the total. `Client` calls it on its
                background thread.

        Raises:
            ApiError: The node refused, or the transfer was interrupted. Take the backup again.
            OSError: The file could not be written.
            ValueError: `node_id` is not in `nodes`.
        """
        node = node_id or await self._most_current_node()
        self._require_known(node)
        request = cluster_pb2.StreamSnapshotRequest()
        parts = self._pool.download(lambda s: s.cluster.StreamSnapshot, request, node=node)
        return await _backup.save(parts, Path(path), node_id=node, progress=progress)

    async def _most_current_node(self) -> str:
        """The leader if it answers, or else the node that has applied the most."""
        request = cluster_pb2.GetStatusRequest(own_shard_only=True)
        ranks: dict[str, tuple[int, int]] = {}

        async def ask(node: str) -> None:
            with contextlib.suppress(ApiError):
                status = await self._pool.call(
                    lambda s: s.cluster.GetStatus, request, within=SURVEY_WITHIN, node=node
                )
                leads = status.has_quorum and status.leader_id == status.node_id
                ranks[node] = status.term if leads else 0, status.applied_index

        await asyncio.gather(*map(ask, self._pool.endpoints.members()))
        return max(ranks, key=ranks.__getitem__) if ranks else await self._pool.endpoints.choose()

    async def finalize_upgrade(self) -> int:
        """Switches a cluster from its pinned schema to the newest one. This cannot be undone.

        Returns:
            The schema that the cluster now uses.

        Raises:
            FailedPrecondition: A member is down, or runs an older release.
        """
        request = cluster_pb2.FinalizeUpgradeRequest()
        response = await self._pool.call(
            lambda s: s.cluster.FinalizeUpgrade, request, within=self.timeout
        )
        return response.schema

    async def trust_clock(self, node_id: str) -> datetime:
        """Uses one node's wall clock as cluster time when no majority of the clocks agrees.

        It also confirms a jump of the clocks by a day or more, which cannot be undone.

        Returns:
            The current cluster time. It can be later than that clock, because it never goes back.

        Raises:
            NotFound: The node is not a member.
            FailedPrecondition: A majority agrees and has not jumped, or the node's clock has not
                been measured.
        """
        request = cluster_pb2.TrustClockRequest(node_id=node_id)
        response = await self._pool.call(
            lambda s: s.cluster.TrustClock, request, within=self.timeout
        )
        return _convert.from_timestamp(response.cluster_time)

    async def tzdata_status(self) -> TzdataStatus:
        """Returns the time zone database release in use, and the release on each member."""
        response = await self._pool.call(
            lambda s: s.cluster.GetTzdata, cluster_pb2.GetTzdataRequest(), within=self.timeout
        )
        return _convert.read(TzdataStatus, response)

    async def plan_tzdata(self) -> AsyncIterator[TzdataPlan]:
        """Yields the fire times that the leader's release would move, in one or more pages.

        Raises:
            FailedPrecondition: The leader's release is older than the one in use.
        """
        request = cluster_pb2.PreviewTzdataRequest(page_size=PAGE_SIZE)
        async for response in self._pages(lambda s: s.cluster.PreviewTzdata, request):
            yield _convert.read(TzdataPlan, response)

    async def apply_tzdata(self) -> TzdataApplied:
        """Switches to the leader's time zone database release, and replans jobs in batches.

        Raises:
            FailedPrecondition: A member lacks that release, or the cluster uses a newer one.
            Conflict: Another wide change, such as a calendar update, is in progress.
        """
        response = await self._pool.call(
            lambda s: s.cluster.ApplyTzdata, cluster_pb2.ApplyTzdataRequest(), within=self.timeout
        )
        return _convert.read(TzdataApplied, response)
