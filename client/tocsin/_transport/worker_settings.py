"""Lets a client that is created in a handler connect as the handler's worker does."""

from collections.abc import Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple

from tocsin.errors import ConfigError
lazy from tocsin._transport.channel import Nodes, resolve

_Endpoints = str | Path | Sequence[str] | None


class Connection(NamedTuple):
    """The settings of a worker, which may have come from its command line."""

    endpoints: _Endpoints
    credentials: str | Path | None


OF_WORKER: ContextVar[Connection | None] = ContextVar("tocsin.worker_connection", default=None)


def resolve_for_client(endpoints: _Endpoints, credentials: str | Path | None) -> Nodes:
    """As `resolve`. In a handler, the worker's settings stand in for those that are not found."""
    worker = OF_WORKER.get()
    if worker is None or credentials is not None or endpoints not in (None, worker.endpoints):
        return resolve(endpoints, credentials)
    try:
        found = resolve(endpoints, None)
    except ConfigError:
        return resolve(*worker)
    return resolve(*worker) if worker.credentials and found.credentials is None else found
