"""How much more memory this process can use."""

import contextlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

# By the controllers of a line in /proc/self/cgroup (none in version 2): the mount point, the files
# with the limit and the usage, and the prefix of the keys in memory.stat.
_CGROUPS = {
    "": ("sys/fs/cgroup", "memory.max", "memory.current", ""),
    "memory": ("sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
}
_UNREADABLE = (OSError, KeyError, ValueError)  # a cgroup without a limit has "max"


def available_bytes(root: Path = Path("/")) -> int | None:
    """The least that the host and this process's cgroups have left; None if that is unknown.

    The file cache counts as available, because the kernel reclaims it.
    """
    found: list[int] = []
    with contextlib.suppress(*_UNREADABLE):
        found.append(1024 * _table(root / "proc/meminfo")["MemAvailable:"])
    with contextlib.suppress(*_UNREADABLE):
        found += _left_in_cgroups(root)
    return max(0, min(found)) if found else None


def _left_in_cgroups(root: Path) -> Iterator[int]:
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controllers, name = line.split(":", 2)
        if controllers not in _CGROUPS:
            continue
        mount, limit, usage, prefix = _CGROUPS[controllers]
        own = PurePosixPath(name.lstrip("/"))
        for folder in (root / mount / each for each in (own, *own.parents)):
            with contextlib.suppress(*_UNREADABLE):
                left = int((folder / limit).read_text()) - int((folder / usage).read_text())
                stat = _table(folder / "memory.stat")
                yield left + stat[f"{prefix}active_file"] + stat[f"{prefix}inactive_file"]


def _table(path: Path) -> dict[str, int]:
    return {row[0]: int(row[1]) for row in map(str.split, path.read_text().splitlines())}
