"""Faults of a node's host: its disk, files, descriptors and CPU. scenarios.py lists them."""

import asyncio
import os
import resource
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from tocsin_node.raft.storage.journal import Journal
from tocsin_node.verify.cluster import api_addresses
from tocsin_node.verify.drill import Drill

TORN_BYTES = 4096


async def full_disk(drill: Drill) -> None:
    """Simulates a full disk on the leader, which must stay up and lose leadership."""
    leader = await drill.cluster.leader()
    start_ms = drill.now_ms()
    drill.say(f"the disk of {leader} is full")
    drill.cluster.controls[leader].fill_disk(True)
    await _another_leads(drill, leader)
    await drill.rest(8)
    drill.cluster.controls[leader].fill_disk(False)
    await _was_up(drill, leader)
    drill.cluster.record_fault("disk full", leader, start_ms)
    await drill.rest(5)


async def full_file_system(drill: Drill) -> None:
    """As `full_disk`, but fills a real tmpfs in the node's own mount namespace."""
    leader = await drill.cluster.leader()
    start_ms = drill.now_ms()
    drill.say(f"the file system of {leader} is full")
    pid = drill.cluster.processes[leader].pid
    ballast = Path(f"/proc/{pid}/root") / drill.cluster.data_of(leader).relative_to("/") / "ballast"
    with ballast.open("wb", buffering=0) as file, suppress(OSError):
        while file.write(bytes(1 << 20)):
            pass
    await _another_leads(drill, leader)
    await drill.rest(8)
    ballast.unlink()
    await _was_up(drill, leader)
    drill.cluster.record_fault("disk full", leader, start_ms)
    await drill.rest(5)


def no_small_disk() -> str:
    """Why a tmpfs cannot be mounted on this machine; empty if it can."""
    if shutil.which("unshare") is None or shutil.which("mount") is None:
        return "unshare or mount is missing"
    tried = subprocess.run(
        ["unshare", "-Urm", "mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", "/mnt"],
        capture_output=True,
        text=True,
        check=False,
    )
    said = tried.stderr.strip().splitlines()
    return f"cannot mount a file system: {said[0] if said else ''}" if tried.returncode else ""


async def slow_disk(drill: Drill) -> None:
    leader = await drill.cluster.leader()
    start_ms = drill.now_ms()
    drill.say(f"each sync of {leader} takes 2 s longer")
    drill.cluster.controls[leader].slow_disk(2.0)
    await drill.rest(10)
    drill.cluster.controls[leader].slow_disk(0)
    drill.cluster.record_fault("slow disk", leader, start_ms)
    await drill.rest(6)


async def failing_disk(drill: Drill) -> None:
    leader = await drill.cluster.leader()
    start_ms = drill.now_ms()
    drill.say(f"the disk of {leader} fails")
    drill.cluster.controls[leader].fail_disk(5)
    process = drill.cluster.processes[leader]

    async def stopped() -> bool:
        return process.poll() is not None

    await drill.cluster.until(f"{leader} stops", stopped)
    drill.cluster.controls[leader].fail_disk(0)
    drill.cluster.start_node(leader)
    await drill.settle()
    drill.cluster.record_fault("disk failed", leader, start_ms)
    await drill.rest(6)


async def few_descriptors(drill: Drill) -> None:
    leader = await drill.cluster.leader()
    pid = drill.cluster.processes[leader].pid
    start_ms = drill.now_ms()
    soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    open_now = len(os.listdir(f"/proc/{pid}/fd"))
    drill.say(f"limiting {leader} to {open_now + 5} open files while 40 clients connect")
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (open_now + 5, hard))
    host, port = api_addresses(drill.cluster)[leader].rsplit(":", 1)
    clients = [await asyncio.open_connection(host, int(port)) for _ in range(40)]
    most = 0
    for _ in range(40):
        await drill.rest(0.2)
        with suppress(FileNotFoundError):
            most = max(most, len(os.listdir(f"/proc/{pid}/fd")))
    drill.say(f"{leader} had {most} open files")
    drill.expect(most >= open_now + 4, f"{leader} did not reach its limit of {open_now + 5} files")
    for _, writer in clients:
        writer.close()
    with suppress(ProcessLookupError):
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (soft, hard))
    if leader in drill.cluster.dead():
        drill.say(f"{leader} exited; restarting it")
        drill.cluster.start_node(leader)
    await drill.settle()
    drill.cluster.record_fault("few descriptors", leader, start_ms)
    await drill.rest(5)


async def little_cpu(drill: Drill) -> None:
    """Imitates a container's CPU quota: the leader runs for 20 ms of every 100 ms."""
    leader = await drill.cluster.leader()
    start_ms = drill.now_ms()
    drill.say(f"limiting {leader} to 20% CPU for 15 s")
    ends = time.monotonic() + 15
    while time.monotonic() < ends:
        drill.cluster.signal(leader, signal.SIGSTOP)
        await drill.rest(0.08)
        drill.cluster.signal(leader, signal.SIGCONT)
        await drill.rest(0.02)
    drill.cluster.record_fault("little CPU", leader, start_ms)
    await drill.rest(5)


async def damaged_files(drill: Drill) -> None:
    """A torn journal tail must be repaired. A flipped bit must be reported, and the node
    rejoins.
    """
    leader = await drill.cluster.leader()
    others = [node for node in drill.cluster.node_ids if node != leader]
    for node_id, tear in zip(others, (True, False), strict=True):
        start_ms = drill.now_ms()
        drill.cluster.kill(node_id)
        folder = drill.cluster.data_of(node_id)
        file = max((folder / "journal").glob("*.seg"))
        what = _tear(file) if tear else _flip(file, drill)
        drill.say(f"killing {node_id} and damaging its journal: {what}")
        drill.cluster.start_node(node_id)
        refused = await drill.cluster.follows_or_ends(node_id)
        said = drill.cluster.tail(node_id, 50)
        if tear:
            drill.expect(not refused, f"{node_id} did not start after a torn write")
            drill.expect(
                "discarding an incomplete write" in said, f"{node_id} did not log the repair"
            )
        else:
            drill.expect(refused, f"{node_id} did not detect the flipped bit")
            drill.expect(file.name in said, f"{node_id} did not name the damaged file")
        if refused:
            drill.say(f"{node_id} refused to start; rejoining it with an empty data folder")
            folder.rename(folder.with_name(f"{node_id}-damaged"))
            drill.cluster.start_node(node_id, "--rejoin")
            again = f"{node_id} can vote again"
            await drill.cluster.until(again, partial(_votes, drill, node_id))
        drill.cluster.record_fault("file damaged", node_id, start_ms)
        await drill.rest(4)


def _tear(file: Path) -> str:
    """Simulates a power failure during a write, which leaves half of an entry as zeros."""
    journal = Journal.open(file.parent, segment_bytes=file.stat().st_size)
    used = len(file.read_bytes().rstrip(b"\0"))
    journal.add(b"x" * TORN_BYTES, journal.last_index + 1, journal.getCurrentTerm())
    before = journal.watermark.value
    journal.sync()
    journal.watermark.write(before)  # An interrupted sync does not advance it.
    journal.close()
    with file.open("r+b") as opened:
        opened.seek(used + TORN_BYTES // 2)
        opened.write(bytes(TORN_BYTES))
    return f"an entry at byte {used} of {file.name} is half written"


def _flip(file: Path, drill: Drill) -> str:
    used = len(file.read_bytes().rstrip(b"\0"))
    at = drill.random.randrange(used // 4, used // 2)
    with file.open("r+b") as opened:
        opened.seek(at)
        byte = opened.read(1)[0] ^ 1 << drill.random.randrange(8)
        opened.seek(at)
        opened.write(bytes([byte]))
    return f"one bit of {file.name} is flipped, at byte {at}"


async def _votes(drill: Drill, node_id: str) -> bool:
    status = await drill.cluster.status(node_id)
    return status is not None and bool(status.leader_id) and not status.rejoining


async def _another_leads(drill: Drill, node_id: str) -> None:
    async def another() -> bool:
        return await drill.cluster.leader() != node_id

    await drill.cluster.until(f"a node other than {node_id} is the leader", another)


async def _was_up(drill: Drill, node_id: str) -> None:
    drill.expect(node_id not in drill.cluster.dead(), f"{node_id} exited unexpectedly")
    if node_id in drill.cluster.dead():
        drill.cluster.start_node(node_id)
    await drill.settle()
