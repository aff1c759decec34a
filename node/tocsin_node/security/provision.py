"""The folder from which an operator deploys a secured cluster.

ca.crt, ca.key      the certificate authority; the key stays off the nodes
admin.cred          a root admin's credential file
<id>/cluster.yaml   identical for every founder; an added node also lists itself
<id>/certs/         ca.crt, <id>.crt and <id>.key
"""

import os
import re
import shutil
import socket
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import yaml

from tocsin._durable import make_folder, move, write_files, write_private
from tocsin._input import documents
from tocsin._input import files as input_files
from tocsin._transport import credentials
from tocsin._transport.addresses import join_address, split_address
from tocsin._transport.dev_folder import CLUSTER_ID as DEV_ID
from tocsin_node.clock import HostClock
from tocsin_node.config import SECTIONS, Config, ConfigError, NodeConfig, load, parse, parse_node
from tocsin_node.runtime.paths import exists
from tocsin_node.runtime.ports import free_ports
from tocsin_node.security import certs

ADMIN_FILE = "admin.cred"
CLUSTER_FILE = "cluster.yaml"
CERTS_FOLDER = "certs"
FIRST_PORT = 7101
FOUNDING_DAYS = 7
PORT_STEP = 100  # between nodes that share a host
# Written into new cluster files. The defaults are smaller per job, but too large in total for a
# node with 2 GB once jobs may keep this many: a finished run takes up to about 1.5 KB.
NEW_LIMITS = {"runs_per_job": 1_000, "finished_runs": 250_000}
# The archive is off by default, because an existing cluster may rely on its limits to erase data.
# So are the series of jobs, because it may rely on the monitor role seeing no job names.
# So are standbys on every voter, because its load balancer may have no room for them.
NEW_SETTINGS: dict[str, Any] = {
    "limits": NEW_LIMITS,
    "archive": {"enabled": True},
    "metrics": {"jobs": True},
    "workers": {"proxy_standbys": True},
}

_WITH_PORT = re.compile(r"(\[.*\]|[^:]*):[0-9]{1,9}")


class ProvisionError(Exception):
    """The arguments or the folder cannot be used."""


ERRORS = (ProvisionError, ConfigError, certs.CertificateError)


def init(
    folder: Path, members: Sequence[str], *, source: Path | None = None, days: int = certs.DAYS
) -> Config:
    """Writes the folder and returns the cluster's configuration.

    Args:
        folder: missing or empty. Its name is the id of a new cluster.
        members: `ID=HOST` or `ID=HOST:PORT` for each node.
        source: the file of an existing cluster, whose id and settings are kept.

    Raises:
        ProvisionError, ConfigError, CertificateError.
    """
    target = folder.resolve()
    token = credentials.new_token()
    document: dict[str, Any] = {
        "version": 1,
        "cluster_id": target.name,
        "nodes": _nodes(members),
        "data_dir": "data",
    }
    if source is not None:
        document |= _kept_settings(source, [node["id"] for node in document["nodes"]])
    else:
        document |= NEW_SETTINGS
        now = datetime.fromtimestamp(HostClock().wall_ms() // 1000, UTC)
        deadline = now + timedelta(days=FOUNDING_DAYS)
        document["raft"] = {"found_before": f"{deadline:%Y-%m-%dT%H:%M:%SZ}"}
    text = _secured(document, token)
    try:
        config = parse(text, path=target / CLUSTER_FILE, env={})
    except ConfigError as error:
        raise ConfigError("invalid cluster", error.faults) from None
    try:
        if target.exists() and any(target.iterdir()):
            raise ProvisionError(f"{folder} is not empty and will not be overwritten")
        # An existing folder is filled, not replaced: it may be a mount or the working directory.
        make_folder(target, 0o700)
        with tempfile.TemporaryDirectory(dir=target, prefix=".") as staged:
            _write_folder(Path(staged), config, text, token, days)
            for path in list(Path(staged).iterdir()):
                move(path, target / path.name)
    except OSError as error:
        raise ProvisionError(f"cannot write {folder}: {error.strerror}") from error
    return config


def new_node(node_id: str, host: str) -> NodeConfig:
    """A node at `HOST[:PORT]` with the standard ports. Raises ProvisionError or ConfigError."""
    (addresses,) = _nodes([f"{node_id}={host}"])
    return parse_node(addresses.pop("id"), addresses)


def issue(folder: Path, node: NodeConfig, *, days: int, source: Path | None = None) -> list[Path]:
    """Writes the folder of a node that will join the cluster, unless it has already been written.

    Args:
        source: the cluster file to copy; by default the most recently changed one in `folder`.

    Returns:
        The credential files in `folder` to which the node's address was added.

    Raises:
        ProvisionError, ConfigError, CertificateError.
    """
    authority, home = certs.Authority(folder), folder / node.id
    files = sorted(folder.glob(f"[!.]*/{CLUSTER_FILE}"), key=lambda path: path.stat().st_mtime)
    if source is None and not files:
        raise ProvisionError(f"{folder} has no node folder; name the cluster file with -c")
    source = source or files[-1]
    existing = load(source, env={})
    if (home / CLUSTER_FILE).exists():
        issued = load(home / CLUSTER_FILE, env={})
        if node.as_file() | {"added": True} in [each.as_file() for each in issued.nodes]:
            return []
    if home.exists() or node.id in existing.node_ids:
        raise ProvisionError(f"node {node.id} already exists, and ids are never reused")
    document = _document(source)
    founders = [entry for entry in document["nodes"] if entry["id"] in existing.founder_ids]
    document["nodes"] = [*founders, node.as_file() | {"added": True}]
    document["raft"] = {**(document.get("raft") or {}), "certs": CERTS_FOLDER}
    text = yaml.safe_dump(document, sort_keys=False)
    config = parse(text, path=home.absolute() / CLUSTER_FILE, env={})
    name = certs.NodeName(config.cluster_id, node.id)
    key, certificate = authority.issue(name, days=days, hosts=config.hosts()[node.id])
    found = {path: credentials.read(path) for path in sorted(folder.glob("*.cred"))}
    ours = {path: old for path, old in found.items() if old.cluster_id == config.cluster_id}
    try:
        with tempfile.TemporaryDirectory(dir=folder, prefix=".") as temporary:
            staged = Path(temporary) / node.id
            own = _make_home(staged, text)
            write_private(own.ca, authority.bundle)
            write_private(own.key, key)
            write_private(own.cert, certificate)
            for path, old in ours.items():
                endpoints = {**old.endpoints, node.id: node.api_address}
                web = tuple(dict.fromkeys((*old.web, node.web_url)))
                new = replace(old, endpoints=endpoints, web=web)
                write_private(path, credentials.dumps(new).encode(), replace=True)
            move(staged, home)
    except OSError as error:
        raise ProvisionError(f"cannot write {home}: {error.strerror}") from error
    return list(ours)


def renew(folder: Path, *, days: int, config: Config | None = None) -> list[Path]:
    """Reissues the node certificates in a folder of `init` or of `certs.create`.

    Keys are kept, so replacing one file renews a node. Everything is signed before the first write.

    Args:
        config: supplies the hosts. By default each node's own cluster file does, if it has one.

    Returns:
        The replaced files. They include CA bundles and credential files if the CA was extended.

    Raises:
        ProvisionError, ConfigError, CertificateError.
    """
    authority = certs.Authority(folder)
    old_bundle = authority.bundle.decode()
    extended = authority.extend_if_needed(days)
    updates = {
        path: authority.reissue(path, days=days, hosts=_hosts(folder, path, config))
        for path in node_certificates(folder)
    }
    if not updates:
        raise ProvisionError(f"{folder} has no node certificates")
    if extended:
        for path in sorted(folder.glob("*.cred")):
            if (old := credentials.read(path)).ca == old_bundle:
                updates[path] = credentials.dumps(
                    replace(old, ca=authority.bundle.decode())
                ).encode()
        # The CA's own file comes last, so that repeating an interrupted renewal extends it again.
        for path in (
            *sorted(folder.glob(f"*/{CERTS_FOLDER}/{certs.CA_CERT}")),
            folder / certs.CA_CERT,
        ):
            updates[path] = authority.bundle
    for path, content in updates.items():
        try:
            write_private(path, content, replace=True)
        except OSError as error:
            raise ProvisionError(f"cannot write {path}: {error.strerror}") from error
    return list(updates)


def node_certificates(folder: Path) -> list[Path]:
    """The `<id>.crt` files in a folder of `init` or of `certs.create`."""
    found = [*folder.glob("*.crt"), *folder.glob(f"*/{CERTS_FOLDER}/*.crt")]
    return sorted(path for path in found if path.name != certs.CA_CERT)


def _hosts(folder: Path, certificate: Path, config: Config | None) -> list[str] | None:
    own_file = folder / certificate.stem / CLUSTER_FILE
    if config is None and own_file.is_file():
        config = load(own_file, env={})
    return config.hosts().get(certificate.stem) if config else None


def local_node(path: Path, node_id: str, *, web_port: int | None = None) -> Config:
    """Prepares a secured one-node cluster on loopback, or renews its certificate.

    Deleting the credential file makes this issue a new one. The data is kept.

    Args:
        web_port: replaces the dashboard's port in the cluster file.
    """
    if not exists(path):
        listeners = zip(("raft", "api", "web"), free_ports(3), strict=True)
        node = {"id": node_id, **{name: f"127.0.0.1:{port}" for name, port in listeners}}
        created = {"version": 1, "cluster_id": DEV_ID, "data_dir": "data", "nodes": [node]}
        created |= NEW_SETTINGS
        path.with_name(ADMIN_FILE).unlink(missing_ok=True)
        write_private(path, yaml.safe_dump(created, sort_keys=False).encode())
    if not exists(path.with_name(ADMIN_FILE)):
        shutil.rmtree(path.with_name(CERTS_FOLDER), ignore_errors=True)
        secure_in_place(path)
    config = load(path, env={})
    document = _document(path)
    if web_port is not None:
        document["nodes"][0]["web"] = f"127.0.0.1:{web_port}"
        config = parse(yaml.safe_dump(document), path=path.absolute(), env={})
    _require_free_ports(config.node(node_id), path)
    if web_port is not None:
        write_private(path, yaml.safe_dump(document, sort_keys=False).encode(), replace=True)
    _follow_web_urls(path.with_name(ADMIN_FILE), config)
    renew(config.certs_dir, days=certs.DAYS, config=config)
    return config


def _require_free_ports(node: NodeConfig, path: Path) -> None:
    """The admin token is sent to the web port without TLS, so no other program may hold it."""
    for address in node.advertised.values():
        try:
            socket.create_server(split_address(address)).close()
        except OSError as error:
            fix = f"stop the program that uses it, or delete {path} to choose new ports"
            if address == node.web_address:
                fix = f"{os.strerror(error.errno or 0)}; choose another --port"
            raise ProvisionError(f"cannot listen on {address}: {fix}") from error


def _follow_web_urls(path: Path, config: Config) -> None:
    """Updates the addresses from which the holder of a credential file reads run logs."""
    old = credentials.read(path)
    new = replace(old, web=tuple(config.web_urls().values()))
    if new != old:
        write_private(path, credentials.dumps(new).encode(), replace=True)


def secure_in_place(path: Path) -> Path:
    """Enables `auth:` for a scratch cluster whose nodes share one cluster file.

    Returns:
        The admin's credential file, next to the cluster file.
    """
    token = credentials.new_token()
    write_files({path: _secured(_document(path), token).encode()})
    config = load(path, env={})
    certs.create(config.certs_dir, config.cluster_id, config.node_ids, hosts=config.hosts())
    admin = path.with_name(ADMIN_FILE)
    _write_credentials(admin, config, config.certs_dir, token)
    return admin


def _nodes(members: Sequence[str]) -> list[dict[str, str]]:
    nodes = []
    on_host: Counter[str] = Counter()
    for member in members:
        node_id, _, where = member.lower().partition("=")
        if not node_id or not where:
            raise ProvisionError(f"got {member!r}, expected ID=HOST such as n1=a.example")
        if _WITH_PORT.fullmatch(where):
            host, port = split_address(where)
        else:
            host = where.removeprefix("[").removesuffix("]")
            port = FIRST_PORT + PORT_STEP * on_host[host]
        on_host[host] += 1
        raft, api, http, web = (join_address(host, port + offset) for offset in range(4))
        nodes.append({"id": node_id, "raft": raft, "api": api, "http": http, "web": web})
    return nodes


def _kept_settings(source: Path, node_ids: Sequence[str]) -> dict[str, Any]:
    existing = load(source, env={})
    if set(node_ids) != set(existing.node_ids):
        raise ProvisionError(
            f"{source} has the nodes {', '.join(existing.node_ids)}; give a host for exactly these"
        )
    document = _document(source)
    return {key: document[key] for key in ("cluster_id", *SECTIONS) if document.get(key)}


def _document(path: Path) -> dict[str, Any]:
    tree, _ = documents.read(input_files.read_text(path, "a cluster file"))
    assert isinstance(tree, dict), "the caller passes a valid cluster file"
    return tree


def _secured(document: Mapping[str, Any], token: str) -> str:
    raft = {**(document.get("raft") or {}), "certs": CERTS_FOLDER}
    auth = {"admins": [credentials.format_hash(credentials.token_hash(token))]}
    return yaml.safe_dump({**document, "raft": raft, "auth": auth}, sort_keys=False)


def _write_folder(folder: Path, config: Config, text: str, token: str, days: int) -> None:
    made = certs.create(folder, config.cluster_id, config.node_ids, days=days, hosts=config.hosts())
    _write_credentials(folder / ADMIN_FILE, config, folder, token)
    for node_id, files in made.items():
        own = _make_home(folder / node_id, text)
        write_files({own.ca: files.ca.read_bytes()})
        move(files.cert, own.cert)
        move(files.key, own.key)


def _make_home(home: Path, text: str) -> certs.TlsFiles:
    """Makes a node's folder with its cluster file, and returns where its certificates belong."""
    make_folder(home, 0o700)
    make_folder(home / CERTS_FOLDER, 0o700)
    write_files({home / CLUSTER_FILE: text.encode()})
    return certs.node_files(home / CERTS_FOLDER, home.name)


def _write_credentials(path: Path, config: Config, ca_folder: Path, token: str) -> None:
    ca = (ca_folder / certs.CA_CERT).read_text()
    web = tuple(config.web_urls().values())
    credentials.write(
        path, credentials.Credentials(config.cluster_id, config.api_addresses(), ca, token, web)
    )
