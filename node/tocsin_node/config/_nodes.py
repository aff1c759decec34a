"""Validates the list of nodes: their number, ids and addresses."""

from collections.abc import Callable, Mapping

from tocsin._input.tree import Fault, Tree, join
from tocsin._transport.addresses import is_loopback, split_address
from tocsin_node.config._errors import ConfigError, validated
from tocsin_node.config._sections import (
    NodeConfig,
)
from tocsin_node.config._values import (
    LISTENERS,
    mismatch,
    read_address,
    read_name,
)
from tocsin_node.runtime.listening import ALL_INTERFACES

NODE_COUNTS = (1, 3, 5, 7)
LOOPBACK = (
    "a loopback address (127.0.0.0/8, ::1 or localhost) unless auth is enabled; "
    "see tocsin cluster init"
)


def parse_node(node_id: str, addresses: Mapping[str, str]) -> NodeConfig:
    """Validates a new member's id and its addresses by listener. Raises ConfigError."""
    faults: list[Fault] = []
    if not set(addresses) <= set(LISTENERS):
        faults.append(Fault("addresses", f"expected only the keys {', '.join(LISTENERS)}"))
    known: dict[str, Tree] = {key: addresses[key] for key in LISTENERS if key in addresses}
    nodes = read_nodes([{"id": node_id, **known}], faults, secured=True)
    if faults:
        raise ConfigError("invalid member", faults)
    return nodes[0]


def _is_added(node: Tree) -> bool:
    return isinstance(node, dict) and str(node.get("added")).lower() == "true"


def read_nodes(raw: Tree, faults: list[Fault], *, secured: bool) -> list[NodeConfig]:
    if not isinstance(raw, list) or not raw:
        faults.append(
            Fault("nodes", mismatch(raw, "a list of {id: n1, raft: host:port, api: host:port}"))
        )
        return []
    founders = len(raw) - sum(map(_is_added, raw))
    if founders < len(raw) and not secured:
        faults.append(Fault("nodes", "a node with `added` needs an auth: section"))
    if founders not in NODE_COUNTS:
        message = f"got {founders} nodes, expected 1, 3, 5 or 7"
        if founders % 2 == 0:
            message += ": an even number tolerates no more failures than the odd number below it"
        faults.append(Fault("nodes", message))
    nodes = []
    for index, item in enumerate(raw):
        path = join("nodes", index)
        node = validated(NodeConfig, item, path, faults)
        if isinstance(item, dict):
            _check_advertised(item, path, faults, secured=secured)
        if node is None:
            continue
        nodes.append(node)
        local = map(node.listen_address, node.advertised)
        if node.listen and not secured and not all(map(is_loopback, local)):
            faults.append(Fault(f"{path}.listen", mismatch(node.listen, LOOPBACK)))
    _check_distinct(raw, faults)
    return nodes


def _check_advertised(
    node: dict[str, Tree], path: str, faults: list[Fault], *, secured: bool
) -> None:
    for key in LISTENERS:
        address = _readable(node.get(key), read_address)
        if address is None or is_loopback(address):
            continue
        if not secured:
            faults.append(Fault(f"{path}.{key}", mismatch(node[key], LOOPBACK)))
        elif split_address(address)[0] in ("0.0.0.0", ALL_INTERFACES):  # noqa: S104 - refused
            expected = "an address that other hosts can dial; a wildcard belongs under listen"
            faults.append(Fault(f"{path}.{key}", mismatch(node[key], expected)))


def _check_distinct(raw: list[Tree], faults: list[Fault]) -> None:
    """Reports duplicate ids and addresses, even in node entries that have other faults."""
    ids: dict[str, str] = {}
    bound: dict[str, str] = {}
    for index, item in enumerate(raw):
        node = item if isinstance(item, dict) else {}
        path = join("nodes", index)
        node_id = _readable(node.get("id"), read_name)
        if node_id is not None and ids.setdefault(node_id, f"{path}.id") != f"{path}.id":
            found = f"got {node_id!r}, already used by {ids[node_id]}; expected a unique id"
            faults.append(Fault(f"{path}.id", found))
        if _is_added(node):
            continue  # It may have the address of a founder that was removed.
        for key in LISTENERS:
            address = _readable(node.get(key), read_address)
            sockets = _sockets(address) if address is not None else []
            taken = next((bound[socket] for socket in sockets if socket in bound), None)
            if taken is not None:
                found = f"got {address!r}, already used by {taken}; expected a unique address"
                faults.append(Fault(f"{path}.{key}", found))
            for socket in sockets:
                bound.setdefault(socket, f"{path}.{key}")


def _readable(value: Tree, reader: Callable[[object], str]) -> str | None:
    try:
        return reader(value)
    except ValueError:
        return None  # already reported where the node was read


def _sockets(address: str) -> list[str]:
    """The sockets that an address can mean: localhost may be either loopback address."""
    host, _, port = address.rpartition(":")
    return [f"127.0.0.1:{port}", f"[::1]:{port}"] if host == "localhost" else [address]
