"""A snapshot stops giving way to load once the next one is due, which bounds the log in memory."""

from unittest.mock import MagicMock

from tocsin_node.raft._snapshots import Snapshots


async def test_an_overdue_snapshot_is_not_deferred():
    parts = "core", "members", "store", "journal", "disk", "hooks", "run", "on_fatal", "on_progress"
    mocks = {name: MagicMock() for name in (*parts, "configurations")}
    snapshots = Snapshots(node_id="n1", kept=[], every_entries=10, every_bytes=100, **mocks)
    may_slow_down = []
    for index, size_bytes in enumerate((100, 99, 1)):
        snapshots.after_entry(index, 1, size_bytes)
        may_slow_down.append(snapshots._may_slow_down())
    assert may_slow_down == [True, True, False]
