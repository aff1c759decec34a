"""What the kernel knows about a TCP connection."""

import socket
import struct

_COUNTERS = struct.Struct("120xQQ")  # tcpi_bytes_acked and tcpi_bytes_received in Linux's tcp_info


def byte_counts(connection: socket.socket) -> tuple[int, int] | None:
    """The bytes that the peer has acknowledged, and those that it has sent. None if unknown.

    This side's SYN and the peer's FIN each count as one byte.
    """
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _COUNTERS.size)
        acknowledged, received = _COUNTERS.unpack(info)
    except AttributeError, OSError, struct.error:
        return None
    return (acknowledged, received) if acknowledged else None  # Sandboxes can report only zeros.
