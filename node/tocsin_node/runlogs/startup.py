"""Lets a node start on a full disk. The web process, which evicts run logs, starts too late."""

import contextlib
import logging
import sys

from tocsin_node.config import Config
from tocsin_node.disk_space import RAFT_INODES
from tocsin_node.raft.errors import StartRefused
from tocsin_node.raft.storage.datadir import reading
from tocsin_node.raft.storage.disk import DISK
from tocsin_node.runlogs.store import Limits, Store

START_BYTES = 1024**2  # for the small files that a node replaces when it starts

log = logging.getLogger(__name__)


def make_room(config: Config, node_id: str) -> None:
    """Evicts as many run logs as the start needs. The start itself reports an unusable folder."""
    home = config.node_data_dir(node_id)
    with contextlib.suppress(OSError, StartRefused), reading(home) as identity:
        is_own = (identity["cluster_id"], identity.get("node_id")) == (config.cluster_id, node_id)
        spare_bytes = DISK.free_bytes(home) - START_BYTES
        spare_inodes = inodes.free - RAFT_INODES if (inodes := DISK.inodes(home)) else 0
        if is_own and min(spare_bytes, spare_inodes) < 0:
            log.warning("data folder %s is out of space or inodes; deleting old run logs", home)
            with contextlib.closing(Store(home / "logs", 0, Limits(logs=sys.maxsize))) as store:
                store.fit(store.size_bytes() + spare_bytes, 0, store.inodes() + spare_inodes)
