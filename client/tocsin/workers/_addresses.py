"""Decides which addresses an HTTP job may reach. The address checked is the one connected to.

Anyone who can create a job can make the worker send requests from inside its network (SSRF). So
non-public addresses are refused unless the worker's owner allows them: loopback, private networks,
link-local addresses such as cloud metadata services, and IPv6 forms of these.
"""

import ipaddress
import socket
from collections.abc import Sequence
from dataclasses import dataclass

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_NAT64 = ipaddress.IPv6Network("64:ff9b::/96")


@dataclass(frozen=True)
class AddressPolicy:
    """The addresses that may be called in addition to public ones.

    Attributes:
        allow_private: allow every address.
        networks: allow addresses in these networks.
        hosts: allow these names, whatever they resolve to; `*.example.com` matches subdomains.
    """

    allow_private: bool = False
    networks: Sequence[Network] = ()
    hosts: Sequence[str] = ()

    def for_host(self, host: str) -> AddressPolicy:
        """The policy for the addresses of one host."""
        return AddressPolicy(allow_private=True) if matches_host(host, self.hosts) else self

    def allows(self, address: str) -> bool:
        """Whether a numeric address may be connected to."""
        if self.allow_private:
            return True
        found = _plain(ipaddress.ip_address(address.partition("%")[0]))
        if any(found.version == net.version and found in net for net in self.networks):
            return True
        return found.is_global and not found.is_multicast


class AddressRefused(Exception):
    """A host name resolves to no allowed address."""


def resolved(host: str, port: int, policy: AddressPolicy) -> list[tuple[int, tuple[str, int]]]:
    """Resolves a host, and returns the family and address of each allowed result.

    Raises:
        AddressRefused: no address is allowed.
        OSError: the name does not resolve.
    """
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    allowed = [
        (int(family), (str(address[0]), port))
        for family, _, _, _, address in found
        if policy.allows(str(address[0]))
    ]
    if not allowed:
        raise _refused(host, {str(address[0]) for *_, address in found})
    return allowed


def check_proxied(host: str, policy: AddressPolicy) -> None:
    """Requires every address of a host to be allowed, because a proxy may choose any of them.

    Raises:
        AddressRefused: one is not.
        OSError: the name does not resolve on this machine.
    """
    if policy.for_host(host).allow_private:
        return
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError as error:
        raise OSError(
            f"cannot check the address of {host} ({error}); if only the proxy can resolve it, "
            f"start the worker with --allow-host {host}"
        ) from None
    addresses = {str(address[0]) for *_, address in found}
    if blocked := {address for address in addresses if not policy.allows(address)}:
        raise _refused(host, blocked)


def matches_host(host: str, patterns: Sequence[str]) -> bool:
    """Whether a lower-case host name matches one of the patterns."""
    # The zone of an IPv6 address is free text, and must not match as a domain.
    name = host.partition("%")[0].removesuffix(".")
    return any(
        name.endswith(pattern[1:]) if pattern.startswith("*.") else name == pattern
        for pattern in map(str.lower, patterns)
    )


def _refused(host: str, addresses: set[str]) -> AddressRefused:
    shown = ", ".join(sorted(addresses))
    subject = host if shown == host.strip("[]") else f"{host} resolves to {shown}, which"
    return AddressRefused(
        f"{subject} is not public: start the worker with --allow-network to allow it"
    )


def _plain(address: Address) -> Address:
    """The IPv4 address embedded in an IPv6 one, or else the address itself."""
    if isinstance(address, ipaddress.IPv6Address):
        if address.ipv4_mapped is not None:
            return address.ipv4_mapped
        if address.sixtofour is not None:
            return address.sixtofour
        if address in _NAT64:
            return ipaddress.IPv4Address(int(address) & 0xFFFFFFFF)
    return address
