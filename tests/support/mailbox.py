"""An SMTP server on loopback."""

from contextlib import contextmanager
from types import SimpleNamespace

from aiosmtpd.controller import Controller

from tocsin_node.runtime.ports import free_ports


@contextmanager
def mailbox(refused=(), tls=None):
    """Yields the server's Apprise URL and the list of envelopes that it receives."""
    received = []

    async def accept(server, session, envelope):
        received.append(envelope)
        return "250 OK"

    async def recipient(server, session, envelope, address, options):
        if address in refused:
            return "550 No such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    (port,) = free_ports(1)
    server = Controller(
        SimpleNamespace(handle_DATA=accept, handle_RCPT=recipient),
        "127.0.0.1",
        port,
        ready_timeout=30,
        server_hostname="localhost",
        tls_context=tls,
    )
    server.start()
    try:
        yield f"mailto{'s' if tls else ''}://127.0.0.1:{port}", received
    finally:
        server.stop()
