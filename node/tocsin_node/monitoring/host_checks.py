"""Tests of a node's host that work whether or not the node is running."""

import statistics
import tempfile
from datetime import timedelta

from tocsin.diagnostics import DiskProbe
from tocsin_node.clock import HostClock
from tocsin_node.config import Config
from tocsin_node.disk_space import logs_room
from tocsin_node.raft.storage.disk import DISK
from tocsin_node.runtime.listening import listen
from tocsin_node.security import certs
from tocsin_node.security.reloading import NodeCertificates

SYNCS = 9
SYNCS_WITHIN_MS = 1_000


def probe_disk(config: Config, node_id: str) -> DiskProbe:
    """Times synced writes to an unnamed file where the data directory is or will be. Blocks."""
    wanted, clock = config.node_data_dir(node_id).absolute(), HostClock()
    times_ms: list[int] = []
    try:
        folder = next(path for path in (wanted, *wanted.parents) if path.exists())
        with tempfile.TemporaryFile(dir=folder) as file:
            while len(times_ms) < SYNCS and sum(times_ms) < SYNCS_WITHIN_MS:
                start_ms = clock.elapsed_ms()
                DISK.write(file.fileno(), bytes(4096), 0)
                DISK.datasync(file.fileno())
                times_ms.append(clock.elapsed_ms() - start_ms)
        return DiskProbe(
            free_bytes=DISK.free_bytes(folder),
            min_free_bytes=config.raft.disk_min_free_bytes,
            sync_latency=timedelta(milliseconds=statistics.median(times_ms)),
            max_run_logs_bytes=logs_room(config, node_id).limit_bytes,
        )
    except OSError as error:
        return DiskProbe(error=f"cannot write to {wanted}: {error.strerror}")


def certificate_problems(config: Config, node_id: str) -> list[str]:
    """What the node would report about its files at the next start."""
    files = certs.node_files(config.certs_dir, node_id)
    if config.raft.certs is None and not files.ca.exists():
        return []  # The first start creates them.
    try:
        alarms = list(NodeCertificates(config, node_id).alarms())
        notice = certs.check_own(files, certs.NodeName(config.cluster_id, node_id))
    except certs.CertificateError as error:
        return [str(error)]
    return alarms or ([notice] if notice else [])


def port_problems(config: Config, node_id: str) -> list[str]:
    """The addresses on which a stopped node could not listen."""
    node, problems = config.node(node_id), []
    for listener in node.advertised:
        address = node.listen_address(listener)
        try:
            listen(address).close()
        except OSError as error:
            problems.append(f"cannot listen on {address} ({listener}): {error.strerror}")
    return problems
