"""Nodes on small volumes. Each is mounted in a namespace of its own, which needs root."""

import contextlib
import subprocess
from pathlib import Path

from tests.chaos.disks import run
from tests.support.shard_processes import ShardedCluster
from tests.support.web_cluster import with_web
from tocsin_node.security.provision import secure_in_place
from tocsin_node.verify.scratch import Scratch

EXT4 = ("mkfs.ext4", "-q", "-T", "default")
TMPFS = ()


@contextlib.contextmanager
def nodes_on_volumes(folder, size, settings, *, count=1, mkfs=EXT4):
    """Yields a started cluster, followed by each node's volume, which outlives a restart."""
    scratch = Scratch(folder, [f"n{n + 1}" for n in range(count)], settings)
    scratch.config.write_text(with_web(scratch.config.read_text()))
    if count > 1:  # Otherwise, the nodes would need a common data directory for their certificates.
        scratch.credentials = secure_in_place(scratch.config)
    data, volumes = folder / "data", []
    data.mkdir(exist_ok=True)
    with contextlib.ExitStack() as stack:
        for node in scratch.node_ids:
            pid = stack.enter_context(mounted(folder / f"{node}.img", size, mkfs, data))
            scratch.through[node] = ["nsenter", "--mount", f"--target={pid}"]
            volumes.append(Path(f"/proc/{pid}/root{data}"))
        stack.callback(scratch.stop)
        cluster = ShardedCluster(scratch)
        cluster.start()
        yield cluster, *volumes


@contextlib.contextmanager
def mounted(image, size, mkfs, path):
    """Yields the id of a process that keeps the namespace until its input is closed."""
    with image.open("xb") as file:
        file.truncate(size)
    if mkfs:
        run(*mkfs, image)
    kind = "-o loop" if mkfs else f"-t tmpfs -o size={size},nr_inodes=3000"
    command = ["unshare", "-m", "sh", "-c", f'mount {kind} "$0" "$1" && echo && cat', image, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline(), f"cannot mount {image}"
        image.unlink()
        yield holder.pid
