"""Brings the addresses and CAs of a credential file in line with what the cluster reports."""

import asyncio
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from urllib.parse import urlsplit

from tocsin._transport.addresses import is_loopback, split_address
from tocsin._transport.channel import Nodes, Router, quiet_poller
from tocsin._transport.credentials import Credentials
from tocsin.v1 import cluster_pb2

SHARDS_KEPT = 3  # home and two more; any of them tells a client of the rest


@dataclass(frozen=True)
class Current:
    """What a node reports to any valid token.

    Attributes:
        endpoints: advertised API address by member.
        removed: the ids of former members.
        web: the members' web URLs.
        ca: the trusted CAs in PEM; empty if the node has no certificate.
        shards: API addresses by shard and member; empty for a cluster without shards.
    """

    endpoints: Mapping[str, str]
    removed: frozenset[str]
    web: tuple[str, ...]
    ca: str
    shards: Mapping[int, Mapping[str, str]] = field(default_factory=dict)

    def lists_nodes(self, old: Credentials) -> bool:
        """Whether the endpoints are nodes, rather than load balancers or forwarded ports."""
        return bool(old.endpoints.keys() & {*self.endpoints, *self.removed})

    def is_forwarded(self, used: Credentials) -> bool:
        """Whether the endpoints are ports of this machine, but not the nodes' own."""
        if not all(map(is_loopback, used.endpoints.values())):
            return False
        local = filter(is_loopback, self.endpoints.values())
        ports = {split_address(each)[1] for each in local}
        return ports.isdisjoint(split_address(each)[1] for each in used.endpoints.values())

    def with_members(self, old: Credentials, *, keep_addresses: bool) -> Credentials:
        """Drops former members and adds new ones. The web URLs of other hosts are kept.

        Args:
            keep_addresses: keep a member's address even if it advertises another one.
        """
        if not self.lists_nodes(old):
            return old
        endpoints = {
            node: old.endpoints.get(node, address) if keep_addresses else address
            for node, address in self.endpoints.items()
        }
        gone = {
            split_address(each)[0] for each in {*old.endpoints.values()} - {*endpoints.values()}
        }
        web = [url for url in old.web if url in self.web or _host(url) not in gone]
        is_direct = endpoints == self.endpoints  # otherwise the shards' ports may be out of reach
        return replace(
            old,
            endpoints=endpoints,
            web=tuple(dict.fromkeys([*web, *self.web])),
            shards=self.shards if is_direct else {},
        )

    def with_ca(self, old: Credentials) -> Credentials:
        """Takes the node's CAs, and keeps newer ones: the node may be a step behind a rotation."""
        if not self.ca:
            return old
        theirs, ours = _start_times(self.ca), _start_times(old.ca)
        newer = [pem for pem, start in ours.items() if start > max(theirs.values(), default=0)]
        unchanged = ours.keys() == {*theirs, *newer}
        return old if unchanged else replace(old, ca=self.ca + "".join(newer))


def ask(nodes: Nodes, timeout_s: float) -> Current:
    """Asks any of the nodes. Raises ApiError."""
    return asyncio.run(_ask(nodes, timeout_s))


async def _ask(nodes: Nodes, timeout_s: float) -> Current:
    quiet_poller(asyncio.get_running_loop())
    pool = Router(nodes)
    try:
        request = cluster_pb2.ListEndpointsRequest(full=True)
        found = await pool.call(lambda s: s.cluster.ListEndpoints, request, within=timeout_s)
        shards = (await pool.look_up()).shards[:SHARDS_KEPT] if pool.is_sharded else []
    finally:
        await pool.close()
    endpoints, web = dict(sorted(found.api_addresses.items())), sorted(found.web_urls.values())
    addresses = {each.id: dict(sorted(each.api_addresses.items())) for each in shards}
    return Current(
        addresses.get(0, endpoints),  # another shard's process has named its own ports
        frozenset(found.removed_ids),
        tuple(web),
        found.ca_bundle,
        addresses if len(addresses) > 1 else {},
    )


def _host(url: str) -> str | None:
    try:
        return urlsplit(url).hostname
    except ValueError:
        return None


def _start_times(bundle: str) -> dict[str, float]:
    """The start of validity of each CA, by its PEM text."""
    store = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    store.load_verify_locations(cadata=bundle)
    return {
        ssl.DER_cert_to_PEM_cert(der): ssl.cert_time_to_seconds(str(fields["notBefore"]))
        for der, fields in zip(
            store.get_ca_certs(binary_form=True), store.get_ca_certs(), strict=True
        )
    }
