"""Seeded damage to one file of a node that holds the only reachable copy of the newest entries.

Three nodes write. One stops, and the other two acknowledge more writes. Their folders are copied
while they run, as a kill would leave them. Each trial damages one file of one of the two, and
starts that node with the lagging one while the other holder stays down. Half of the trials also put
back an earlier watermark, as a power failure can. The outcome must be one of:

- refused: the node does not start and names the file; after it rejoins, all nodes have every write;
- harmless: the two nodes elect a leader that has every write;
- exception: writes are lost to damage that docs/internals/storage.md lists as undetectable.
"""

import asyncio
import random
import shutil
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import Path

from tests.support.raft import FAST, EngineCluster
from tocsin_node.raft.errors import NotLeader, OutcomeUnknown, StartRefused
from tocsin_node.raft.storage.records import _MARK_BYTES, _MARK_OFFSET
from tocsin_node.raft.storage.watermark import WATERMARK_NAME, Watermark

KINDS = ("flip", "truncate", "zero", "delete")
TRIALS_PER_HISTORY = 20
SECTOR_BYTES = 512
OPTIONS = replace(FAST, segment_bytes=16 * 1024, snapshot_every_entries=40, disk_reserve_bytes=4096)


@dataclass
class History:
    """Undamaged folders. n3 lags; `outdated` is n2's watermark from a few writes before the end."""

    folder: Path
    acknowledged: dict[str, str]
    outdated: Watermark


async def damage_many(folder: Path, *, times: int, seed: int) -> Counter[str]:
    """Counts the outcomes. Raises AssertionError if a write is lost outside the exception."""
    rng = random.Random(seed)
    outcomes = Counter(refused=0, harmless=0, exception=0)
    for number in range(times):
        if number % TRIALS_PER_HISTORY == 0:
            history = await _write_history(folder / f"history{number}", rng)
        group = EngineCluster(folder / "trial", 3, OPTIONS)
        shutil.copytree(history.folder, group.folder)
        data = group.folder / "n2"
        power_failed = rng.random() < 0.5
        if power_failed:
            (data / "journal" / WATERMARK_NAME).write_bytes(history.outdated.encode())
        last = max(data.glob("journal/*.seg"))
        files = sorted(path for path in data.rglob("*") if path.is_file())
        file = last if rng.random() < 1 / 3 else rng.choice(files)
        kind = KINDS[number % len(KINDS)]
        original = file.read_bytes()
        at = _damage(file, kind, rng)
        print(f"seed {seed}, trial {number}: {kind} {file.name} at {at}, {power_failed=}", end=": ")
        try:
            outcome = await _restart(group, file, history.acknowledged)
        finally:
            await group.stop()
        print(outcome)
        if outcome == "lost":
            assert (power_failed, file) == (True, last)
            assert kind == "zero" or (kind == "truncate" and _record_starts(original, at))
            assert at >= history.outdated.synced_bytes
            outcome = "exception"
        outcomes[outcome] += 1
        shutil.rmtree(group.folder)
    return outcomes


async def _write_history(folder: Path, rng: random.Random) -> History:
    group = EngineCluster(folder / "live", 3, OPTIONS)
    acknowledged: dict[str, str] = {}
    marks = []

    async def write() -> None:
        key, value = f"k{len(acknowledged)}", "x" * rng.randint(1, 1_000)
        await _propose(group, key, value)
        acknowledged[key] = value
        await group.until(lambda: all(_is_idle(m, acknowledged) for m in group.members.values()))

    await group.start()
    try:
        for _ in range(rng.randint(20, 150)):
            await write()
        await group.stop("n3")
        for _ in range(rng.randint(3, 12)):
            await write()
            marks.append(group.members["n2"].engine._parts.journal.watermark.value)
        shutil.copytree(
            group.folder, folder / "killed", ignore=shutil.ignore_patterns("*.json.tmp")
        )
    finally:
        await group.stop()
    # The first watermark of a segment is synced, so a power failure goes no further back.
    outdated = next(mark for mark in marks if mark.segment == marks[-1].segment)
    return History(folder / "killed", acknowledged, outdated)


def _record_starts(segment: bytes, at: int) -> bool:
    return segment.startswith(_MARK_BYTES, at + _MARK_OFFSET)


def _is_idle(member, values: dict[str, str]) -> bool:
    snapshots = member.engine._parts.snapshots
    return member.values == values and not (snapshots._busy or snapshots._thread_tasks)


async def _propose(group: EngineCluster, key: str, value: str):
    """Writes through whichever node leads, and returns that member."""
    while True:
        leader = await group.leader()
        try:
            await leader.engine.propose(f"{key}={value}".encode())
        except NotLeader, OutcomeUnknown:
            await asyncio.sleep(0.01)
        else:
            return leader


def _damage(file: Path, kind: str, rng: random.Random) -> int:
    """Damages the used part of a file; returns the first offset affected."""
    content = bytearray(file.read_bytes() or b"\0")
    at = int(rng.random() * len(content.rstrip(b"\0")))
    if kind == "delete":
        file.unlink()
        return 0
    if kind == "flip":
        content[at] ^= 1 << rng.randrange(8)
    elif kind == "truncate":
        at = rng.choice((0, at, at, at))
        del content[at:]
    else:
        at -= at % SECTOR_BYTES
        end = min(len(content), at + SECTOR_BYTES * rng.choice((1, 8, 1_000)))
        content[at:end] = bytes(end - at)
    file.write_bytes(content)
    return at


async def _restart(group: EngineCluster, file: Path, acknowledged: dict[str, str]) -> str:
    expected = acknowledged | {"after": "restart"}
    try:
        await group.start("n3", "n2")
    except StartRefused as error:
        refusal = str(error)
    else:
        leader = await _propose(group, "after", "restart")
        return "harmless" if leader.values == expected else "lost"
    # A gap in the journal is reported at the segment that follows it.
    gap = {".seg": str(file.parent), ".snap": "a snapshot file is missing"}
    # progress.json can reveal a loss beyond the watermark, but not which file caused it.
    causes = (file.name, gap.get(file.suffix, file.name), "but it had stored entry")
    assert any(cause in refusal for cause in causes), refusal
    assert "tocsin node --node n2 --rejoin" in refusal
    shutil.rmtree(group.folder / "n2")
    rejoined = group.members["n2"] = group.make("n2", rejoin=True)
    await rejoined.engine.start()
    await group.start("n1")
    await _propose(group, "after", "restart")
    await group.until(lambda: all(m.values == expected for m in group.members.values()))
    await group.until(lambda: rejoined.engine.has_vote)
    return "refused"
