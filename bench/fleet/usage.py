"""Measures the CPU time of the nodes' processes, by node, shard and duty."""

import contextlib
import enum
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from bench._cluster import tree_cpu_s
from bench.fleet.company import Company
from tocsin._platform.process import processes
from tocsin_node.verify.shard_drill import shard_pids


class Duty(enum.Enum):
    REPLICA = enum.auto()  # the process that leads or follows, without its children
    ARCHIVE = enum.auto()  # its writer and readers
    HELPER = enum.auto()  # its sync helper and web process
    SUPERVISOR = enum.auto()  # only with shards


class Part(NamedTuple):
    node: str
    duty: Duty
    shard: int | None = 0


class Meter:
    """Counts from its creation."""

    def __init__(self, company: Company) -> None:
        self._company = company
        self._ended: Counter[Part] = Counter()
        self._before = self._totals()

    def used_s(self) -> Counter[Part]:
        return self._totals() + self._ended - self._before

    def keep(self, node: str) -> None:
        """Keeps a node's time so far. Call it just before the node is killed or marked as down."""
        self._ended.update({part: s for part, s in self._totals().items() if part.node == node})

    def _totals(self) -> Counter[Part]:
        company = self._company
        parts: dict[int, Part] = {}
        for node in set(company.scratch.node_ids) - company.down:
            parts |= _parts_of(node, company.scratch.processes[node].pid)
        totals: Counter[Part] = Counter()
        for pid, used_s in tree_cpu_s({str(pid): pid for pid in parts}).items():
            totals[parts[int(pid)]] += used_s
        return totals


def _parts_of(node: str, pid: int) -> dict[int, Part]:
    parts = {pid: Part(node, Duty.SUPERVISOR, None)}
    running = processes()
    for shard, replica in (shard_pids(pid) or {0: pid}).items():
        parts[replica] = Part(node, Duty.REPLICA, shard)
        for child in running:
            if child.parent == replica:
                parts[child.pid] = Part(node, _duty_of(child.pid), shard)
    return parts


def _duty_of(pid: int) -> Duty:
    with contextlib.suppress(OSError):
        if b"tocsin_node.archive" in Path(f"/proc/{pid}/cmdline").read_bytes():
            return Duty.ARCHIVE
    return Duty.HELPER
