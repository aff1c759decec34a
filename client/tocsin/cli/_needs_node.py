"""Says how to install the server to those who have only the client."""

from __future__ import annotations

import importlib.util

import click

# The server's own code is in every installation; what it stands on comes with the extra.
_MODULES = (
    "tocsin_node",
    "croniter",
    "cryptography",
    "grpc_health",
    "jinja2",
    "msgspec",
    "prometheus_client",
    "pydantic",
    "pysyncobj",
    "starlette",
    "uvicorn",
)

INSTALL = "pip install 'tocsin[node]'"


def has_node() -> bool:
    """Whether the `node` extra is installed."""
    return all(importlib.util.find_spec(module) is not None for module in _MODULES)


def need_node(command: str) -> None:
    """Refuses to go on where the server is not installed.

    Raises:
        click.ClickException: a module of the `node` extra is missing; says what to install.
    """
    if not has_node():
        raise click.ClickException(f"{command} needs the server, which is not installed: {INSTALL}")
