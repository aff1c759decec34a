"""Replaces the CA in a folder of `tocsin cluster init` or `tocsin certs create`.

Each step checks what every member has loaded before it writes, so its files can reach the nodes in
any order. The folder holds all progress: the new key is in ca.next.key from `trust` until `reissue`
makes it ca.key. An interrupted step can be repeated. The old key is never used, so it may be lost.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from tocsin._durable import move, write_private
from tocsin._transport import credentials
from tocsin.diagnostics import NodeDiagnostics
from tocsin_node.runtime.paths import exists
from tocsin_node.security import certs
from tocsin_node.security.provision import ProvisionError, node_certificates

NEXT_KEY = "ca.next.key"

Members = Sequence[NodeDiagnostics]


class NotLoaded(Exception):
    """Some members have not loaded the files of the previous step."""


class Rotation:
    """The steps return the files that they changed.

    Raises:
        NotLoaded, ProvisionError, CertificateError, ConfigError, OSError.
    """

    def __init__(self, folder: Path, *, days: int = certs.DAYS) -> None:
        self._folder = folder
        self._days = days
        self._next_key = folder / NEXT_KEY
        self._bundle = certs.read_bundle(folder / certs.CA_CERT)
        self._keys = certs.key_ids(self._bundle)
        self._nodes = {path.stem: path for path in node_certificates(folder)}

    def trust(self, members: Members) -> list[Path]:
        """Adds a new CA to every bundle, unless `finish` is due: clients would not trust it."""
        self._require(
            members,
            lambda member: _trusted(member) <= self._keys,
            f"trusts a CA that is not in {self._folder / certs.CA_CERT}",
        )
        if self._is_reissued():
            return []
        if not exists(self._next_key):
            write_private(self._next_key, certs.new_key(), replace=True)
        return _write(self._updates(certs.with_authority(self._bundle, self._next_key)))

    def reissue(self, members: Members) -> list[Path]:
        """Gives every node a new key, with a certificate from the new CA."""
        if not exists(self._next_key):
            if len(self._keys) == 1:
                raise ProvisionError(f"{self._folder} has no new CA; run the step trust first")
            return []
        authority = certs.Authority(self._folder, NEXT_KEY)
        self._require(
            members, lambda member: _trusted(member) >= self._keys, "does not trust the new CA"
        )
        updates = {}
        for path in self._nodes.values():
            updates[path.with_suffix(".key")], updates[path] = authority.rekey(path, self._days)
        changed = _write(updates)
        move(self._next_key, self._folder / certs.CA_KEY)
        return [*changed, self._folder / certs.CA_KEY]

    def finish(self, members: Members) -> list[Path]:
        """Removes every other CA."""
        if exists(self._next_key):
            raise ProvisionError("the nodes have no new certificates; run the step reissue first")
        new = certs.Authority(self._folder).certificate
        self._require(
            members,
            lambda member: certs.is_issued_by(member.certificate.encode(), new),
            "still uses a certificate from the old CA",
        )
        updates = self._updates(new)
        if all(path.is_file() and path.read_bytes() == text for path, text in updates.items()):
            return []
        return _write(updates)

    def check(self, members: Members) -> list[Path]:
        """Confirms that every member uses the folder's files."""
        self._require(
            members,
            lambda member: (
                member.ca_bundle.encode() == self._bundle
                and member.certificate.encode() == certs.read_bundle(self._nodes[member.node_id])
            ),
            f"has not loaded its files from {self._folder}",
        )
        return []

    def next_step(self) -> str:
        """The step that is due; empty if no rotation is in progress."""
        if exists(self._next_key):
            return "reissue"
        return "finish" if len(self._keys) > 1 else ""

    def _is_reissued(self) -> bool:
        """Whether ca.key belongs to a CA that was appended to an older one."""
        try:
            own = certs.Authority(self._folder).certificate
        except certs.CertificateError:
            return False
        return self.next_step() == "finish" and self._bundle.endswith(own)

    def _require(
        self, members: Members, condition: Callable[[NodeDiagnostics], bool], problem: str
    ) -> None:
        for member in members:
            if not _trusted(member) & self._keys:
                raise ProvisionError(
                    f"node {member.node_id} trusts no CA in {self._folder}, so the folder is "
                    "outdated or belongs to another cluster"
                )
            if member.node_id not in self._nodes:
                raise ProvisionError(
                    f"{self._folder} has no certificate of member {member.node_id}; copy "
                    f"{member.node_id}.crt there from its host"
                )
        if behind := [member.node_id for member in members if not condition(member)]:
            raise NotLoaded(
                "; ".join(f"node {node_id} {problem}" for node_id in dict.fromkeys(behind))
            )

    def _updates(self, bundle: bytes) -> dict[Path, bytes]:
        # The folder's own bundle comes first, so that a repeated step uses the same certificate.
        folders = (self._folder, *(path.parent for path in self._nodes.values()))
        updates = {folder / certs.CA_CERT: bundle for folder in folders}
        for path in sorted(self._folder.glob("*.cred")):
            old = credentials.read(path)
            if certs.key_ids(old.ca.encode()) & self._keys:
                updates[path] = credentials.dumps(replace(old, ca=bundle.decode())).encode()
        return updates


def _trusted(member: NodeDiagnostics) -> frozenset[bytes]:
    return certs.key_ids(member.ca_bundle.encode())


def _write(updates: Mapping[Path, bytes]) -> list[Path]:
    for path, content in updates.items():
        write_private(path, content, replace=True)
    return list(updates)
