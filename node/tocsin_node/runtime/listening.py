"""Opens the listening sockets of a node."""

import errno
import socket

from tocsin._transport.addresses import split_address

# IPv4 and IPv6, or IPv4 alone on a host without IPv6. gRPC gives it the same meaning.
ALL_INTERFACES = "::"


def listen(address: str, *, backlog: int | None = None) -> socket.socket:
    """Listens on the first usable record of `host:port`.

    Raises:
        OSError: no record is usable, or the port is in use.
    """
    host, port = split_address(address)
    if host == ALL_INTERFACES:
        both = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if both else socket.AF_INET
        return socket.create_server(("", port), family=family, backlog=backlog, dualstack_ipv6=both)
    *others, last = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for family, _, _, _, target in others:
        try:
            return socket.create_server(target, family=family, backlog=backlog)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise
    return socket.create_server(last[4], family=last[0], backlog=backlog)
