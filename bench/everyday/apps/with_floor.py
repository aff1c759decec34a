"""The floor's client: one bare gRPC call over TLS for each trigger."""

import functools
import os
from pathlib import Path

import grpc

SERVICE, METHOD = "Floor", "Write"
CA_FILE = "ca.crt"
ENTRY_BYTES = 128  # about the size of a trigger


def connect() -> None:
    """The first trigger connects."""


def send(number: int) -> None:
    _write()(number.to_bytes(ENTRY_BYTES))


@functools.cache
def _write() -> grpc.UnaryUnaryMultiCallable:
    trust = grpc.ssl_channel_credentials(Path(CA_FILE).read_bytes())
    channel = grpc.secure_channel(os.environ["PEER_URI"], trust, [("grpc.enable_http_proxy", 0)])
    return channel.unary_unary(f"/{SERVICE}/{METHOD}")
