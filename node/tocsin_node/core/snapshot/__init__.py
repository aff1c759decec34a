"""Encodes the state as a snapshot, and restores it with its indexes.

Equal states give equal bytes. A snapshot that is damaged, truncated or from a newer release is
rejected. Loading writes to the state in bulk, which is several times faster than using the rules.
"""

from tocsin_node.core.snapshot.layout import FORM
from tocsin_node.core.snapshot.loading import (
    decode_section,
    held_runs,
    load_section,
    restore,
    restore_chunks,
)
from tocsin_node.core.snapshot.writing import Captured, Encoder, capture, snapshot

__all__ = [
    "FORM",
    "Captured",
    "Encoder",
    "capture",
    "decode_section",
    "held_runs",
    "load_section",
    "restore",
    "restore_chunks",
    "snapshot",
]
