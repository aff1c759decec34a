"""Checks that every shard can have its ports on every member."""

import errno
from collections.abc import Iterable, Mapping

from tocsin._transport.addresses import join_address, split_address
from tocsin_node.config import NodeConfig
from tocsin_node.runtime.listening import listen

PORT_MAX = 65_535
SHARED = "web"  # the only listener that a node has once, rather than for each shard

Addresses = Mapping[str, Mapping[str, str]]  # in home, by member and listener


def shifted(addresses: Mapping[str, str], port_offset: int) -> dict[str, str]:
    """One member's addresses in another shard."""
    found = {listener: split_address(address) for listener, address in addresses.items()}
    return {
        listener: join_address(host, port + port_offset * (listener != SHARED))
        for listener, (host, port) in found.items()
    }


def conflict(members: Addresses, offsets: Mapping[int, int]) -> str:
    """Names a port that is out of range or needed twice; empty if there is none.

    Args:
        offsets: the port offsets by shard, including home.
    """
    users: dict[tuple[str, int], str] = {}
    for shard_id, offset in offsets.items():
        for member, addresses in members.items():
            for listener, address in shifted(addresses, offset).items():
                if shard_id and listener == SHARED:
                    continue
                host, port = split_address(address)
                user = f"the {listener} port of shard {shard_id} on {member}"
                if port > PORT_MAX:
                    return f"{user} would be {port}, which is above {PORT_MAX}"
                for name in ("127.0.0.1", "::1") if host == "localhost" else (host,):
                    if (other := users.setdefault((name, port), user)) != user:
                        return f"{user} would be {port}, which is {other}"
    return ""


def local_addresses(node: NodeConfig) -> dict[str, str]:
    return {listener: node.listen_address(listener) for listener in node.advertised}


def unusable(addresses: Iterable[str]) -> str:
    """Names a local address on which this host cannot listen now. It may block."""
    for address in addresses:
        try:
            listen(address).close()
        except OSError as error:
            in_use = error.errno == errno.EADDRINUSE
            problem = "is in use" if in_use else f"cannot be used: {error.strerror}"
            return f"port {split_address(address)[1]} {problem}"
    return ""
