"""The base class of the per-service parts of `AsyncClient`."""

from __future__ import annotations

from tocsin._transport.channel import Pool

PAGE_SIZE = 1000


class ServiceCalls:
    """Declares the attributes that `AsyncClient` sets and every service uses."""

    _pool: Pool
    timeout: float
