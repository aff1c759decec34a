"""Carries the state of namespaces from one shard's `State` to another's.

The source splits that state into pieces with `export`, and deletes it with `purge_step` once it has
handed the namespaces over. The target calls `stage` for each piece, then `verify`, and then
`install_step` or `discard`. All but `export` run while a log entry is applied. declared.py says
what belongs to a namespace.
"""

from tocsin_node.core.rules.sharding.halts import excuse
from tocsin_node.core.transfer.exporting import export
from tocsin_node.core.transfer.installing import install_step
from tocsin_node.core.transfer.purging import has_data, purge_step
from tocsin_node.core.transfer.staging import chain, discard, is_verified, stage, verify

__all__ = [
    "chain",
    "discard",
    "excuse",
    "export",
    "has_data",
    "install_step",
    "is_verified",
    "purge_step",
    "stage",
    "verify",
]
