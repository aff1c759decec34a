"""Collects the facts for `tocsin doctor`. A failed probe is a finding, not an error."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import click

from tocsin._transport.addresses import split_address
from tocsin._transport.channel import resolve
from tocsin.cli._bridge import check_host, checked_config
from tocsin.cli._health import NODE_TIMEOUT_S, Node, ask_nodes, leader_of
from tocsin.cli._needs_node import need_node
from tocsin.cli._options import Settings
from tocsin.cli.doctor import _checks
from tocsin.cli.doctor._checks import Finding, Level
from tocsin.diagnostics import NodeDiagnostics
from tocsin.errors import ApiError, NotAllowed


def survey_cluster(settings: Settings) -> Iterator[Finding]:
    """Raises ConfigError if no cluster is configured."""
    configured = resolve(settings.target, settings.credentials)
    try:
        nodes = ask_nodes(settings)
    except ApiError:
        nodes = [Node(name, address, None) for name, address in configured.items()]
    reports: list[NodeDiagnostics] = []
    with ThreadPoolExecutor(len(nodes)) as threads:
        for findings, report in threads.map(partial(_visit, settings), nodes):
            yield from findings
            if report is not None:
                reports.append(report)
                yield from _checks.node(report)
    answers = [node.status for node in nodes if node.status is not None]
    if not answers:
        fix = "fix the failures above, and check that the addresses are those of this cluster"
        yield Finding("quorum", "cluster", "no node reported its status", Level.SKIPPED, fix)
        return
    file, leader = configured.credentials, leader_of(answers)
    yield from _checks.trust(reports, file.current().ca if file else None)
    yield from _checks.quorum(answers, leader)
    yield from _checks.versions(answers, reports)
    if reports:
        best = next((answer for answer in answers if answer.node_id == leader), answers[0])
        yield from _checks.clocks(best.members, min(each.max_clock_skew for each in reports))
    if leader:
        try:
            with settings.client() as client:
                yield from _checks.queues(client.list_queues(), client.list_workers())
        except ApiError as error:
            yield Finding("queues", "cluster", error.message, Level.SKIPPED, _fix(error))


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


def _visit(settings: Settings, node: Node) -> tuple[list[Finding], NodeDiagnostics | None]:
    findings = []
    for probe in (_lookup, _connect):
        findings.append(probe(node.id, node.api_address))
        if findings[-1].level is Level.FAILED:
            return findings, None
    try:
        with settings.at(node.api_address).client() as client:
            report = client.node_diagnostics(node.api_address, probe=True)
    except ApiError as error:
        if node.status is None:
            failure = Finding("api", node.id, error.message, Level.FAILED, _fix(error))
        else:
            fix = _fix(error) if error.reason else "upgrade the node if it runs an older release"
            failure = Finding("api", node.id, error.message, Level.SKIPPED, fix)
        return [*findings, failure], None
    responds = _checks.graded(
        "api",
        node.id,
        f"{report.node_id} responds at {node.api_address}",
        fails=node.id not in (report.node_id, node.api_address),
        fix="correct the address in the cluster file or the credential file",
    )
    return [*findings, responds], report


def _lookup(name: str, address: str) -> Finding:
    host, port = split_address(address)
    try:
        records = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        fix = "add the name to DNS or to this machine's /etc/hosts, or correct the address"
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


def _fix(error: ApiError) -> str:
    if isinstance(error, NotAllowed):
        return "use a valid credential with the monitor role"
    return error.hint or "check the node's log"
