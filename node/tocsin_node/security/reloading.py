"""What a running node reloads from disk: its certificates and the root admin hashes.

Files are compared by content, so any way of replacing them works, including a swapped symlink. An
invalid update raises an alarm and the previous value stays in use. Reading and parsing happen on a
thread, because a slow disk must not stall the Raft loop.
"""

import asyncio
import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Generic, TypeVar

from tocsin import errors
from tocsin._durable import sync_existing
from tocsin_node.config import Config, ConfigError, load_auth
from tocsin_node.runtime.tasks import keep_running
from tocsin_node.security import certs, local_auth
from tocsin_node.security.settling import read_settled

POLL_S = 1.0
_INVALID: tuple[type[Exception], ...] = certs.CertificateError, ConfigError, errors.ConfigError

log = logging.getLogger("tocsin_node.reloading")

_T = TypeVar("_T")


class Reloaded(ABC, Generic[_T]):
    """A value that follows files on disk.

    Attributes:
        listeners: called on the event loop after `current` has changed.
    """

    def __init__(self, what: str, current: _T, *paths: Path) -> None:
        self.current = current
        self.listeners: list[Callable[[], None]] = []
        self._what = what
        self._problem = ""
        self._paths = paths
        self._sync()

    def _sync(self) -> None:
        """`cp` and `scp` do not sync, so a power cut could empty files that are already in use."""
        with contextlib.suppress(OSError):  # They are valid, so the node uses them anyway.
            sync_existing(*self._paths)

    @abstractmethod
    def _load(self) -> _T:
        """Reads and validates the files. Raises CertificateError or ConfigError."""

    def follow(self) -> asyncio.Task[None]:
        """Starts a task that reloads until it is cancelled."""
        return keep_running(self._poll, f"reloading {self._what}")

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            await self.reload()

    async def reload(self) -> None:
        try:
            found = await asyncio.to_thread(read_settled, self._load, *_INVALID)
        except _INVALID as error:
            problem = f"cannot reload {self._what}, so the previous ones stay in use: {error}"
            if problem != self._problem:
                log.warning("%s", problem)
            self._problem = problem
            return
        self._problem = ""
        if found != self.current:
            await asyncio.to_thread(self._sync)
            self.current = found
            log.info("reloaded %s", self._what)
            for listener in self.listeners:
                listener()

    def alarms(self) -> Iterator[str]:
        if self._problem:
            yield self._problem


class RootAdmins(Reloaded[frozenset[bytes]]):
    """The token hashes under `auth.admins`, or that of `auth: local`; none without `auth:`."""

    def __init__(self, config: Config, node_id: str) -> None:
        self._config = config
        hashes = config.auth.hashes if config.auth else frozenset()
        if config.has_local_auth:
            hashes = self._load()
        super().__init__(f"the root admins of node {node_id}", hashes, config.path)

    @property
    def hashes(self) -> frozenset[bytes]:
        return self.current

    def _load(self) -> frozenset[bytes]:
        if self._config.has_local_auth:
            return local_auth.admin_hashes(self._config)
        return load_auth(self._config.path).hashes


class NodeCertificates(Reloaded[certs.Loaded]):
    """A node's CA bundle, certificate and key.

    Raises:
        CertificateError: the first load failed.
    """

    def __init__(self, config: Config, node_id: str) -> None:
        self._files = certs.node_files(config.certs_dir, node_id)
        self._name = certs.NodeName(config.cluster_id, node_id)
        self._for_api = config.auth is not None
        first = read_settled(self._read, *_INVALID)
        paths = self._files.ca, self._files.cert, self._files.key
        super().__init__(f"the certificates of node {node_id}", first, *paths)

    def _load(self) -> certs.Loaded:
        return self.current if certs.read_pem(self._files) == self.current.pem else self._read()

    def _read(self) -> certs.Loaded:
        return certs.load(self._files, self._name, for_api=self._for_api)

    def alarms(self) -> Iterator[str]:
        yield from super().alarms()
        for kind, lifetime in self.current.lifetimes.items():
            if lifetime.needs_renewal():
                what = "CA certificate" if kind == "ca" else "certificate"
                yield (
                    f"the {what} of node {self._name.node_id} is valid only until "
                    f"{lifetime.end:%F %R} UTC; run tocsin certs renew"
                )
