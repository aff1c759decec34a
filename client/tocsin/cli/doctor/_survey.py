"""Collects the facts for `tocsin doctor`. A failed probe is a finding, not an error."""

import contextlib
import socket
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

import click

from tocsin._transport.addresses import split_address
from tocsin._transport.channel import resolve
from tocsin.cli._bridge import check_host, checked_config, data_problems
from tocsin.cli._health import NODE_TIMEOUT_S, Health, Node, ask_nodes
from tocsin.cli._needs_node import need_node
from tocsin.cli._options import Settings
from tocsin.cli.doctor import _archive, _checks, _expiry
from tocsin.cli.doctor._checks import Finding, Level, fix_for
from tocsin.cli.doctor._work import survey_work
from tocsin.diagnostics import NodeDiagnostics, StateDigest
from tocsin.errors import ApiError

# How long a node may take to receive the leader's request for a digest, and to compute it.
ASKED_WITHIN_S = 2.0
DIGEST_WITHIN_S = 30.0
DIGEST_POLL_S = 0.1
ISSUER_WITHIN_S = 10.0  # longer than a node waits for an issuer


def survey_cluster(settings: Settings) -> Iterator[Finding]:
    """Raises ConfigError if no cluster is configured."""
    configured = resolve(settings.target, settings.credentials)
    try:
        nodes = ask_nodes(settings)
    except ApiError:
        nodes = [Node(name, address, None) for name, address in configured.items()]
    health = Health(nodes) if any(node.status for node in nodes) else None
    reports: list[NodeDiagnostics] = []
    visited: dict[str, Node] = {}
    with ThreadPoolExecutor(len(nodes)) as threads:
        visits = threads.map(partial(_visit, settings), nodes)
        for node, (findings, report) in zip(nodes, visits, strict=True):
            yield from findings
            if report is not None:
                reports.append(report)
                visited[report.node_id] = node
                yield from _checks.node(report, health)
    if health is None:
        fix = "fix the failures above, and check that the addresses are those of this cluster"
        yield Finding("quorum", "cluster", "no node reported its status", Level.SKIPPED, fix)
        return
    file, leader = configured.credentials, health.leader
    yield from _checks.trust(reports, file.current().ca if file else None)
    yield from _checks.admins(reports)
    yield from _expiry.tokens(reports, leader)
    yield from _expiry.backups(reports)
    yield from _archive.archives(reports)
    yield from _checks.quorum(health)
    # Only a leader raises the log format, so without one an old format means nothing.
    yield from _checks.versions(health.answers, reports if leader else ())
    if reports:
        limit = min(each.max_clock_skew for each in reports)
        yield from _checks.clocks(health.best.members, limit, health.best.clock_source)
    with ThreadPoolExecutor(1) as thread:  # The nodes take seconds to hash a large state.
        work = thread.submit(
            lambda: [*_survey_bindings(settings), *survey_work(settings)] if leader else []
        )
        if leader in visited and len(visited) > 1:
            yield from _compare_states(settings, visited, leader)
        if health.best.shard_count > 1:
            yield from _survey_shards(settings, health, visited)
        yield from work.result()


def _survey_shards(
    settings: Settings, health: Health, nodes: Mapping[str, Node]
) -> Iterator[Finding]:
    """The nodes' own reports have covered the alarms of all shards."""
    try:
        with settings.client() as client:
            shards = client.list_shards()
    except ApiError as error:
        yield Finding("shards", "cluster", error.message, Level.SKIPPED, fix_for(error))
        return
    up = {member.id for member in health.members.values() if member.reachable}
    for shard in shards:
        yield from _checks.shard(shard, up)
        if shard.id and shard.leader_id in nodes and len(nodes) > 1:
            pinned = {name: replace(node, shard=shard.id) for name, node in nodes.items()}
            for each in _compare_states(settings, pinned, shard.leader_id):
                yield replace(each, subject=f"{each.subject} in shard {shard.id}")


def _survey_bindings(settings: Settings) -> Iterator[Finding]:
    """Only an admin may read the bindings, and other checks report an unreachable cluster."""
    with settings.client() as client, contextlib.suppress(ApiError):
        if client.list_issuers():
            yield from _checks.bindings(client.get_access().bindings)


def survey_host(settings: Settings, node_id: str) -> Iterator[Finding]:
    """Checks what a node needs in order to start on this host."""
    need_node("tocsin doctor --node")
    config = checked_config(settings.cluster_file)
    if node_id not in config.node_ids:
        known = ", ".join(config.node_ids)
        raise click.UsageError(f"{settings.cluster_file} has no node {node_id!r}; it lists {known}")
    ports, certificates, disk = check_host(config, node_id)
    yield from (_lookup(peer.id, peer.raft_address) for peer in config.nodes if peer.id != node_id)
    yield from _checks.listed(
        "ports",
        node_id,
        ports,
        otherwise="all are free",
        fix="if the node is running, omit --node; otherwise free the port or change the address",
    )
    yield from _checks.listed(
        "certificates",
        node_id,
        certificates,
        otherwise="usable",
        fix=_checks.CERTIFICATE_FIX,
    )
    yield from _checks.disk(node_id, disk)
    for what, fix in data_problems(config, node_id):
        yield Finding("data", node_id, what, Level.FAILED, fix)


def _visit(settings: Settings, node: Node) -> tuple[list[Finding], NodeDiagnostics | None]:
    findings = []
    for probe in (_lookup, _connect):
        findings.append(probe(node.id, node.api_address))
        if findings[-1].level is Level.FAILED:
            return findings, None
    try:
        with node.client(settings) as client:
            report = client.node_diagnostics(node.api_address, probe=True)
    except ApiError as error:
        if node.status is None:
            failure = Finding("api", node.id, error.message, Level.FAILED, fix_for(error))
        else:
            failure = Finding("api", node.id, error.message, Level.SKIPPED, fix_for(error))
        return [*findings, failure], None
    responds = _checks.graded(
        "api",
        node.id,
        f"{report.node_id} responds at {node.api_address}",
        fails=node.id not in (report.node_id, node.api_address),
        fix="correct the address in the cluster file or the credential file",
    )
    return [*findings, responds, *_issuers(settings, node)], report


def _issuers(settings: Settings, node: Node) -> Iterator[Finding]:
    """Any node may become the leader, so each must reach every issuer."""
    try:
        with node.client(replace(settings, timeout_s=ISSUER_WITHIN_S)) as client:
            issuers = client.list_issuers(node.api_address, check=True)
    except ApiError as error:
        yield Finding("issuers", node.id, error.message, Level.WARNING, fix_for(error))
        return
    for each in issuers:
        yield _checks.graded(
            "issuers",
            f"{each.name} on {node.id}",
            each.problem or f"{each.url} publishes its keys",
            fails=bool(each.problem),
            fix="check the issuer's url and ca in the cluster file, and that the node can reach it",
        )


def _compare_states(
    settings: Settings, nodes: Mapping[str, Node], leader: str
) -> Iterator[Finding]:
    address = nodes[leader].api_address
    try:
        with nodes[leader].client(settings) as client:
            asked = client.node_diagnostics(address, compare_states=True).state_digest
    except ApiError as error:
        yield Finding("states", "cluster", error.message, Level.SKIPPED, fix_for(error))
        return
    if asked is None:
        fix = "repeat this once the cluster has a stable leader"
        yield Finding("states", "cluster", f"{leader} started no comparison", Level.WARNING, fix)
        return
    with ThreadPoolExecutor(len(nodes)) as threads:
        digests = threads.map(partial(_await_digest, settings, asked.index), nodes.values())
        yield from _checks.states(asked, dict(zip(nodes, digests, strict=True)))


def _await_digest(settings: Settings, index: int, node: Node) -> StateDigest | None:
    began = time.monotonic()
    try:
        with node.client(settings) as client:
            while True:
                found = client.node_diagnostics(node.api_address).state_digest
                if found is None or found.index != index:
                    limit_s = ASKED_WITHIN_S
                elif found.digest:
                    return found
                else:
                    limit_s = DIGEST_WITHIN_S
                if time.monotonic() - began > limit_s:
                    return None
                time.sleep(DIGEST_POLL_S)
    except ApiError:
        return None


def _lookup(name: str, address: str) -> Finding:
    host, port = split_address(address)
    try:
        records = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        fix = (
            "add the name to DNS or to this machine's /etc/hosts, correct the address,"
            " or pass addresses that lead to the nodes with -e"
        )
        return Finding("names", name, f"cannot resolve {host}: {error}", Level.FAILED, fix)
    return Finding("names", name, f"{host} is {', '.join(str(each[4][0]) for each in records)}")


def _connect(name: str, address: str) -> Finding:
    try:
        socket.create_connection(split_address(address), NODE_TIMEOUT_S).close()
    except OSError as error:
        fix = (
            "start the node, or check its listen setting"
            if isinstance(error, ConnectionRefusedError)
            else "check that the host is up and that firewalls allow the port"
        )
        return Finding("ports", name, f"{address}: {error.strerror or error}", Level.FAILED, fix)
    return Finding("ports", name, f"{address} accepts connections")
