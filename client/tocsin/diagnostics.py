"""What one node reports about its own certificates, disk and links."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta


@dataclass(frozen=True, kw_only=True)
class DiskProbe:
    """A test of a node's data directory.

    Attributes:
        free_bytes: The space available to the node.
        min_free_bytes: The free space below which user writes stop.
        sync_latency: The median of a few small synced writes.
        error: Why the test failed. Empty if it succeeded.
    """

    free_bytes: int = 0
    min_free_bytes: int = 0
    sync_latency: timedelta = timedelta()
    error: str = ""


@dataclass(frozen=True, kw_only=True)
class StateDigest:
    """A hash of one node's replicated state.

    Attributes:
        index: The log index after which the state is hashed.
        format: The encoding of the state. Digests of different formats cannot be compared.
        digest: In hexadecimal; empty until the node has applied that entry and computed the hash.
    """

    index: int
    format: int
    digest: str


@dataclass(frozen=True, kw_only=True)
class NodeDiagnostics:
    """The result of `Client.node_diagnostics`.

    Attributes:
        node_id: The responding node.
        ca_bundle: The CA certificates that it has loaded, in PEM.
        certificate: The node certificate that it has loaded, in PEM.
        schema: The log format in use.
        supported_schema: The newest log format that it knows.
        max_clock_skew: Its `raft.max_clock_skew`.
        alarm_kinds: The kind of each active alarm, by its text.
        disk: None unless a probe was requested.
        link_faults: Why a member is not connected, by node ID. Empty unless a probe was requested.
        state_digest: The node's part of the latest comparison of states, if there was one.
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
    state_digest: StateDigest | None = None
