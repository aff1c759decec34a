"""Starts the servers and the worker of each system. bench/README.md describes their settings."""

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

from bench import _access, _cluster
from bench.everyday._floor import READY
from bench.everyday.apps import SLOTS
from bench.everyday.sites import Site
from bench.fleet.company import ROOT, source_of
from bench.peers import _servers
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin_node.runtime.ports import free_ports

APPS = "bench.everyday.apps"
OWN_PYTHON = Path(sys.executable)
PEERS_PYTHON = ROOT / _servers.PYTHON


@contextmanager
def tocsin(version: str = "") -> Iterator[Site]:
    """Three nodes with TLS, tokens, web processes and the archive, of a commit or checkout."""
    with ExitStack() as stack:
        with mock.patch.dict(os.environ, source_of(version)):
            cluster = stack.enter_context(_cluster.running(3, secured=True, web=True))
        leader, credentials = asyncio.run(_onboard(cluster))
        _, processes = stack.enter_context(_servers.scratch())
        environment = _environment(version, TOCSIN_CREDENTIALS=credentials["editor"])
        app = f"{APPS}.with_tocsin"
        site = Site(cluster.scratch.folder, processes, OWN_PYTHON, app, environment)
        pids = cluster.pids()
        site.server_pids = [pids.pop(leader), *pids.values()]
        site.run("-c", f"import {app} as app; app.worker.sync()")
        work = ["-c", f"import {app} as app; app.worker.run()"]
        site.worker = site.start("worker", work, TOCSIN_CREDENTIALS=credentials["worker"])
        for node_id in cluster.scratch.node_ids:
            site.until_logged(node_id, "dashboard at")
        yield site


async def _onboard(cluster: _cluster.Cluster) -> tuple[str, dict[str, str]]:
    """Returns the leader, and a credentials file for each role."""
    async with cluster.client() as admin:
        leader, _ = await cluster.leader(admin)
        namespace = NamespacePolicy("default", queues=["default"])
        await admin.apply_access(AccessPolicy(namespaces=[namespace]))
        files = {
            role: str(await _access.issue(cluster.scratch, admin, role, f"{role}:default"))
            for role in ("editor", "worker")
        }
    return leader, files


@contextmanager
def celery() -> Iterator[Site]:
    with _servers.scratch() as (folder, processes):
        (port,) = free_ports(1)
        uri = _servers.redis(folder, processes, sync=None, port=port)
        environment = _environment(PEER_URI=uri, C_FORCE_ROOT="1")
        site = Site(folder, processes, PEERS_PYTHON, f"{APPS}.with_celery", environment)
        site.server_pids = processes.pids()
        work = ["-m", "celery", "-A", site.app, "worker", "--concurrency", SLOTS]
        site.worker = site.start("worker", work)
        yield site


@contextmanager
def procrastinate() -> Iterator[Site]:
    """Checks before and after the measurements that each commit waits for the standby's sync."""
    if not PEERS_PYTHON.exists():
        raise _servers.Missing("run make bench-everyday, which installs procrastinate")
    with _servers.scratch() as (folder, processes):
        uri = _servers.postgres(folder, processes, standbys=1)
        app = f"{APPS}.with_procrastinate"
        site = Site(folder, processes, PEERS_PYTHON, app, _environment(PEER_URI=uri))
        site.server_pids = processes.pids()
        site.run("-c", f"import {app} as app; app.create_tables()")
        site.worker = site.start("worker", ["-c", f"import {app} as app; app.work()"])
        yield site
        _servers.until_durable(uri, standbys=1)


@contextmanager
def floor() -> Iterator[Site]:
    with _servers.scratch() as (folder, processes):
        port, *follower_ports = free_ports(3)
        environment = _environment(PEER_URI=f"127.0.0.1:{port}")
        site = Site(folder, processes, OWN_PYTHON, f"{APPS}.with_floor", environment)

        def start(name: str, *ports: int) -> int:
            pid = site.start(name, ["-m", "bench.everyday._floor", *ports]).pid
            site.until_logged(name, READY)
            return pid

        followers = [start(f"follower-{each}", each) for each in follower_ports]
        site.server_pids = [start("leader", port, *follower_ports), *followers]
        yield site


def _environment(version: str = "", **variables: str) -> dict[str, str]:
    """Lets a process import the applications from any working directory."""
    source = source_of(version)
    folders = filter(None, [source.get("PYTHONPATH"), str(ROOT)])
    return source | variables | {"PYTHONPATH": os.pathsep.join(folders)}
