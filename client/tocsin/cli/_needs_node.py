"""Checks whether the `node` extra is installed, and explains how to install it."""

import importlib.util

import click

from tocsin._extras import install_hint

# Every installation has the server's code. Its dependencies come with the extra.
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

INSTALL = install_hint("node")


def has_node() -> bool:
    """Whether the `node` extra is installed."""
    return all(importlib.util.find_spec(module) is not None for module in _MODULES)


def need_node(command: str) -> None:
    """Fails with installation instructions unless the `node` extra is installed."""
    if not has_node():
        raise click.ClickException(f"{command} needs the server, which is not installed: {INSTALL}")
