"""What one node reports about its own certificates, disk and links."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta


@dataclass(frozen=True, kw_only=True)
class DiskProbe:
    """A test of a node's data directory.

    Attributes:
        min_free_bytes: the free space below which user writes stop.
        sync_latency: the median of a few small synced writes.
        error: why the test failed; empty if it succeeded.
    """

    free_bytes: int = 0
    min_free_bytes: int = 0
    sync_latency: timedelta = timedelta()
    error: str = ""


@dataclass(frozen=True, kw_only=True)
class NodeDiagnostics:
    """The result of `Client.node_diagnostics`.

    Attributes:
        ca_bundle, certificate: what the node has loaded, in PEM.
        schema, supported_schema: the log format in use, and the newest one that the node knows.
        alarm_kinds: the kind of each active alarm, by its text.
        disk: None unless a probe was requested.
        link_faults: why a member is not connected, by node id; empty unless a probe was requested.
    """

    node_id: str
    ca_bundle: str
    certificate: str
    schema: int
    supported_schema: int
    max_clock_skew: timedelta
    alarm_kinds: Mapping[str, str]
    disk: DiskProbe | None
    link_faults: Mapping[str, str]
