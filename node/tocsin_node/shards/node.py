"""Builds the parts with which one shard's process works with the others."""

from tocsin_node.admission import RequestError
from tocsin_node.core.command import ShardCommand, StagePiece, decode
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.group import RaftGroup
from tocsin_node.raft.errors import DiskFull
from tocsin_node.shards.activity import Activity
from tocsin_node.shards.backup.online import OnlineBackup
from tocsin_node.shards.control.alarms import ShardAlarms
from tocsin_node.shards.control.clocks import Clocks
from tocsin_node.shards.control.fences import SharedFences
from tocsin_node.shards.control.lifecycle import Lifecycle
from tocsin_node.shards.control.old_workers import OldWorkers
from tocsin_node.shards.control.queues import SharedQueues, add_totals
from tocsin_node.shards.control.upgrades import Upgrades
from tocsin_node.shards.control.zones import SharedZones
from tocsin_node.shards.copies.wiring import Copies
from tocsin_node.shards.moving.parts import add_moves
from tocsin_node.shards.procedures import EXECUTE, Executed, Peers, Procedures
from tocsin_node.shards.process.host_status import HostStatus
from tocsin_node.shards.routing.routing import Routing
from tocsin_node.shards.service import ShardService


class ShardNode:
    """Created with the server, before the engine starts."""

    def __init__(self, group: RaftGroup, peers: Peers, procedures: Procedures) -> None:
        self.group = group
        self.replica = group.replica
        self.shard_id = group.replica.config.shard_id
        self.peers = peers
        self.procedures = procedures
        self.service = ShardService()
        self.routing = Routing(self.replica, peers, procedures)
        self.service.implement("GetDirectory", self.routing.directory.get)
        HostStatus(self.replica, self.routing)
        Clocks(self.replica, self.routing)
        Upgrades(group, self.routing, procedures)
        self.fences = SharedFences(self.replica, self.routing, procedures)
        SharedZones(group, peers, procedures)
        procedures.add(EXECUTE, self._execute)
        self.old_workers = OldWorkers(group, peers, procedures)
        self.copies = Copies(group, peers, procedures)
        self.activity = Activity(self.replica, peers)
        self.backup = OnlineBackup(
            self.replica, peers, procedures, self.routing.ask_stream, self.activity
        )
        self.routing.spanning["ClusterService/StreamSnapshot"] = self.backup.stream
        self.queues = SharedQueues(group, peers, procedures, self.copies)
        add_totals(self.routing)
        ShardAlarms(self.replica, peers, procedures)
        add_moves(group, peers, procedures, self.service)
        self.lifecycle = Lifecycle(self)

    async def _execute(self, encoded: bytes) -> Executed:
        command = decode(encoded)
        if not isinstance(command, ShardCommand):
            raise RequestError("FIELD_INVALID", "another shard may not propose this command")
        is_data = isinstance(command, StagePiece)  # which must not use the disk's reserve
        try:
            (result,) = await self.replica.execute_many([command], reserved=not is_data)
        except DiskFull as error:
            if not is_data:
                raise
            result = Rejected(Reason.SHARD_REFUSED, str(error))
        return Executed(rejected=result) if isinstance(result, Rejected) else Executed(result)
