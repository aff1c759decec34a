"""Damage to one node's disk: a rollback to an earlier copy, or a shortened journal."""

import random
import shutil

from tests.raft_sim.cluster import Node, RaftSimCluster
from tocsin_node.raft._progress import PROGRESS_NAME
from tocsin_node.raft.storage.datadir import JOURNAL_NAME


class Damage:
    """Damages one node, and recovers it as an operator would if it is then refused."""

    def __init__(self, cluster: RaftSimCluster, node: Node, rng: random.Random) -> None:
        self.node = node
        self._cluster = cluster
        self._rng = rng
        self._folder = cluster.folder / node.id

    def take_copy(self) -> None:
        self._simulated = self.node.disk.files()
        self._real = {path: path.read_bytes() for path in self._folder.glob("*.json")}

    def rollback(self) -> None:
        self.node.disk.put_back(self._simulated)
        (self._folder / PROGRESS_NAME).unlink(missing_ok=True)
        for path, content in self._real.items():
            path.write_bytes(content)
        self._restart(self._rejoin)

    def truncation(self) -> None:
        files = self.node.disk.files()
        last = max(path for path in files if path.suffix == ".seg")
        files[last] = files[last][: self._rng.randint(0, len(files[last].rstrip(b"\0")))]
        if self._rng.random() < 0.7:
            # Without local evidence, only the peers can detect it.
            files.pop(self._folder / JOURNAL_NAME / "watermark", None)
            (self._folder / PROGRESS_NAME).unlink(missing_ok=True)
        self.node.disk.put_back(files)
        self._restart(self._rejoin)

    def _rejoin(self) -> None:
        self._cluster.log("rejoin", self.node.id)
        self.node.disk.wipe()
        shutil.rmtree(self._folder)
        self._restart(None, rejoin=True)

    def _restart(self, on_refused, *, rejoin: bool = False) -> None:
        self._cluster.checker.wiped(self.node.id)
        self._cluster.network.drop_in_flight(self.node.id)
        self.node.on_refused = on_refused
        self.node.start(rejoin=rejoin)
