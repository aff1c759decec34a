"""Puts a client or worker behind a load balancer on loopback, where every port is reachable.

A pool connects to any address that it learns. Here those connections go to a closed port instead,
as if a firewall rejected them.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tocsin._transport.channel import Router, _pool, open_channel, resolve


@dataclass(frozen=True)
class Balancer:
    port: int
    closed_port: int

    def __str__(self) -> str:
        return f"{self.port},{self.closed_port}"

    @classmethod
    def parse(cls, text: str) -> Balancer:
        return cls(*map(int, text.split(",")))

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def pool(self, credentials: Path | None) -> Router:
        """For a client of a secured cluster."""
        nodes = resolve(self.address, credentials)
        assert nodes.credentials is not None, "the cluster is secured"
        own = nodes.credentials.current()
        return Router(nodes, dial=lambda to: self._open(to, own.ca.encode(), own.server_name))

    def confine_process(self) -> str:
        """For a worker, which makes its own pools. Returns the address to give it."""
        vars(_pool)["open_channel"] = self._open
        return self.address

    def _open(self, address: str, ca: bytes, server_name: str, **options: bool) -> Any:
        reached = address if address == self.address else f"127.0.0.1:{self.closed_port}"
        return open_channel(reached, ca, server_name, **options)
