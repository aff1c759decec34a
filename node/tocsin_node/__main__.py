"""Starts one node of a cluster: flags, configuration, server, signals, exit code.

    0   stopped by SIGTERM or SIGINT, or removed from the cluster
    1   could not start: an address or the data folder is in use, the journal is damaged
    2   wrong flags or a faulty configuration
    70  had to stop: the state machine raised, the disk failed, or a bug showed

Everything it says goes to stderr: what stops it as one line `error: ...` with the fix, and, once
the node answers calls, one line `node n1 ready: ...`. If a peer refuses its new folder, it prints
`error: node n1 is refused ...` and exits with 70.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import logging
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from tocsin._transport import discovery
from tocsin._transport.poller import serve_poller_eagerly
from tocsin_node.clock import HostClock
from tocsin_node.config import Config, ConfigError, UnknownNode, load
from tocsin_node.raft.engine import Engine, LeaderEvent, RaftError, StartRefused
from tocsin_node.raft.errors import OPERATOR_ERRORS, FolderRefused, NodeRemoved
from tocsin_node.raft.startup import check_start
from tocsin_node.raft.storage.datadir import forget_refusal
from tocsin_node.recovery import founding
from tocsin_node.runlogs.membership import Membership
from tocsin_node.runtime import gc_tuning
from tocsin_node.runtime.log_format import log_to_stderr
from tocsin_node.runtime.loop_monitor import LoopMonitor
from tocsin_node.runtime.tasks import keep_running
from tocsin_node.server import Server
from tocsin_node.service.run_logs import log_stores
from tocsin_node.web.process import WebProcess

EXIT_OK = 0
EXIT_NOT_STARTED = 1
EXIT_USAGE = 2
EXIT_FATAL = 70  # EX_SOFTWARE

FIRST_CONTACT_S = 3.0
FIRST_CONTACT_POLL_S = 0.02
# A removed node keeps its API open until every client has had time to ask it for the members.
REMOVED_LINGER_S = discovery.PERIOD + discovery.TIMEOUT

LEVELS = ("debug", "info", "warning", "error")

log = logging.getLogger("tocsin_node")


def main(argv: Sequence[str] | None = None) -> int:
    """Runs a node until it is told to stop; returns the exit code."""
    flags = _flags(argv)
    try:
        config = load(flags.config)
        config.node(flags.node)
    except (ConfigError, UnknownNode) as error:
        return _refuse(error, EXIT_USAGE)
    if flags.data_dir:
        config = dataclasses.replace(config, data_dir=Path(flags.data_dir).absolute())
    log_to_stderr(flags.log_level or config.log.level, config.log.format)
    try:
        folder, can_grow = config.node_data_dir(flags.node), config.auth is not None
        rejoin = check_start(folder, flags.node, config.founder_ids, flags.start, can_grow=can_grow)
        new_cluster = flags.start == "new-cluster"
        if new_cluster:
            forget_refusal(folder)
        elif not rejoin:
            founding.check(config, flags.node, now_ms=HostClock().wall_ms())
        return asyncio.run(_run(config, flags.node, rejoin=rejoin, new_cluster=new_cluster))
    except (StartRefused, RaftError) as error:
        return _refuse(error, EXIT_NOT_STARTED)


async def _run(config: Config, node_id: str, *, rejoin: bool, new_cluster: bool) -> int:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    serve_poller_eagerly(loop)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)

    is_removed = hands_over = False

    def leave() -> None:
        nonlocal hands_over
        hands_over = not stop.is_set()
        stop.set()

    def on_fatal(error: BaseException) -> None:
        nonlocal is_removed
        if not isinstance(error, NodeRemoved):
            _die(error)
        is_removed = True
        log.warning("%s; exiting in %g s", error, REMOVED_LINGER_S)
        loop.call_later(REMOVED_LINGER_S, leave)

    def membership() -> Membership:
        replica = server.group.replica
        return Membership(log_stores(replica), is_removed, upgrading=replica.state.schema < 6)

    gc_tuning.none_while_loading()
    in_force = founding.waived(config) if new_cluster else config
    server = Server(in_force, node_id, on_fatal=on_fatal, rejoin=rejoin)
    has_had_leader = False

    def record_founding(event: LeaderEvent) -> None:
        nonlocal has_had_leader
        if event.leader_id is not None and not has_had_leader:
            has_had_leader = True
            loop.run_in_executor(None, founding.record, config, node_id)

    server.group.engine.subscribe(record_founding)
    await server.start()
    node = server.node
    gc_tuning.set_thresholds()
    monitor = LoopMonitor(
        HostClock().elapsed_ms, server.metrics.observe_loop if server.metrics else None
    )
    monitoring = keep_running(monitor.run, "monitoring the event loop")
    collecting = keep_running(
        lambda: gc_tuning.collect_now_and_then(lambda: server.group.leadership.leads),
        "collecting garbage",
    )
    web = WebProcess(config, node_id, membership)
    server.group.replica.alarms.add("web", web.alarms)
    server.group.replica.alarms.add("log_followers", web.follower_alarms)
    supervising = keep_running(web.supervise, "supervising the web process")
    dashboard = f" web {node.web_url}" if node.web_address else ""
    addresses = f"api {node.api_address} raft {node.raft_address}{dashboard} pid {os.getpid()}"
    await _first_contact(server.group.engine)
    print(f"node {node.id} ready: {addresses}", file=sys.stderr, flush=True)
    await stop.wait()
    # A second signal ends the process at once, should the stop hang.
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.remove_signal_handler(number)
    log.info("node %s is stopping", node_id)
    collecting.cancel()
    monitoring.cancel()
    if not hands_over:
        supervising.cancel()
    await server.stop()
    if hands_over:  # the web process ends when its run logs are handed over
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, supervising.cancel)
    await asyncio.wait([supervising])
    return EXIT_OK


async def _first_contact(engine: Engine) -> None:
    """Gives peers time to refuse a folder that this start made, before the node reports ready.

    The wait is short, because the other founders may not have started yet.
    """
    if not engine.has_new_folder or not engine.has_vote or not engine.peer_status():
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(FIRST_CONTACT_S):
            # Once in a node's life: links and refusals have no event of their own.
            while engine.leader_id is None:  # noqa: ASYNC110
                await asyncio.sleep(FIRST_CONTACT_POLL_S)


def _die(error: BaseException) -> NoReturn:
    """Ends the process where it stands: nothing after a fatal error may still be acknowledged."""
    log.critical("fatal: %s", error, exc_info=None if isinstance(error, OPERATOR_ERRORS) else error)
    prefix = "" if isinstance(error, FolderRefused) else "node stopped: "
    print(f"error: {prefix}{error}", file=sys.stderr, flush=True)
    logging.shutdown()
    os._exit(EXIT_FATAL)


def _refuse(error: Exception, code: int) -> int:
    print(f"error: {error}", file=sys.stderr, flush=True)
    return code


def _flags(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="tocsin node", description="Run one node of a Tocsin cluster."
    )
    parser.add_argument(
        "--node", required=True, metavar="ID", help="id of the node to run, from the cluster file"
    )
    parser.add_argument(
        "-c",
        "--config",
        default="cluster.yaml",
        metavar="FILE",
        help="the cluster file (default: cluster.yaml)",
    )
    parser.add_argument(
        "--data-dir",
        metavar="DIR",
        help="override the cluster file's data_dir; the node uses DIR/<ID>",
    )
    start = parser.add_mutually_exclusive_group()
    for flag, text in (
        ("rejoin", "rejoin the cluster with an empty data directory after losing the old one"),
        ("join", "join a running cluster as a new member"),
        ("new-cluster", "create a cluster from an empty data directory; first start only"),
    ):
        start.add_argument(f"--{flag}", dest="start", action="store_const", const=flag, help=text)
    parser.add_argument("--log-level", choices=LEVELS, help="override the cluster file's log.level")
    return parser.parse_args(argv)


if __name__ == "__main__":
    sys.exit(main())
