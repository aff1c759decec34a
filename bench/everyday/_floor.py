"""The least that a durable trigger costs in Python: one gRPC call, and one replicated write.

The leader sends each entry to two followers, and syncs its own copy meanwhile. It answers once a
follower has synced too. There is no Raft, token, state or worker, and no TLS between the servers.
It handles one call at a time, so it is a floor only for a single caller.

    python -m bench.everyday._floor PORT                      a follower
    python -m bench.everyday._floor PORT FOLLOWER_PORT ...    the leader
"""

import os
import select
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from bench.everyday.apps import starts
from bench.everyday.apps.with_floor import CA_FILE, ENTRY_BYTES, METHOD, SERVICE
from tocsin_node.security import certs

READY = "listening"
JOURNAL_BYTES = 1 << 20


class Journal:
    """Overwrites a file of zeros in a circle, so that a sync writes no metadata."""

    def __init__(self, path: Path) -> None:
        path.write_bytes(bytes(JOURNAL_BYTES))
        self._descriptor = os.open(path, os.O_WRONLY)
        os.fsync(self._descriptor)
        self.count = 0

    def append(self, entry: bytes) -> None:
        os.pwrite(self._descriptor, entry, self.count * ENTRY_BYTES % JOURNAL_BYTES)
        os.fdatasync(self._descriptor)
        self.count += 1


def follow(port: int, journal: Journal) -> None:
    with socket.create_server(("127.0.0.1", port)) as listener:
        print(READY, flush=True)
        leader, _ = listener.accept()
    leader.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while entry := leader.recv(ENTRY_BYTES, socket.MSG_WAITALL):
        journal.append(entry)
        leader.sendall(b".")


def lead(port: int, journal: Journal, follower_ports: list[int]) -> None:
    followers = [socket.create_connection(("127.0.0.1", each)) for each in follower_ports]
    for follower in followers:
        follower.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    synced_counts = dict.fromkeys(followers, 0)

    def write(entry: bytes, context: grpc.ServicerContext) -> bytes:
        for follower in followers:
            follower.sendall(entry)
        journal.append(entry)
        while max(synced_counts.values()) < journal.count:
            readable, _, _ = select.select(followers, [], [])
            for follower in readable:
                acknowledgements = follower.recv(4_096)  # one byte for each entry
                if not acknowledgements:
                    raise ConnectionError("a follower has exited")
                synced_counts[follower] += len(acknowledgements)
        starts.record()
        return b""

    methods = {METHOD: grpc.unary_unary_rpc_method_handler(write)}
    handler = grpc.method_handlers_generic_handler(SERVICE, methods)
    server = grpc.server(ThreadPoolExecutor(1), [handler])
    server.add_secure_port(f"127.0.0.1:{port}", _new_credentials())
    server.start()
    print(READY, flush=True)
    server.wait_for_termination()


def _new_credentials() -> grpc.ServerCredentials:
    certs.ensure(Path("tls"), "floor", ["n1"])
    authority = certs.Authority(Path("tls"))
    Path(CA_FILE).write_bytes(authority.bundle)
    pair = authority.issue(certs.NodeName("floor", "n1"), days=1, hosts=["127.0.0.1"])
    return grpc.ssl_server_credentials([pair])


def main() -> None:
    port, *follower_ports = map(int, sys.argv[1:])
    journal = Journal(Path(f"{port}.journal"))
    if follower_ports:
        lead(port, journal, follower_ports)
    else:
        follow(port, journal)


if __name__ == "__main__":
    main()
