"""Keeps founders on new data folders from creating a second cluster.

A founder's data folder counts as new until every other founder has accepted a connection from the
node that runs on it. Each node remembers the data folder that it first saw for each peer id, so a
founder whose disk was wiped is refused by any peer that still has its data. If a new folder is
refused, its node stops and cannot start on it again. See docs/internals/raft.md.
"""

import contextlib
import logging
from collections.abc import Callable

from tocsin_node.raft.errors import FolderRefused
from tocsin_node.raft.members import Members, PeerNode
from tocsin_node.raft.storage.datadir import DataDir

WARNING_PERIOD_S = 30.0

logger = logging.getLogger(__name__)


class Founding:
    """Tracks which founders have accepted this node's folder, and delays the first election.

    Args:
        needs_all: whether the first election waits for every founder. If False, it waits only
            `patience_s` seconds, which gives the members of an existing cluster time to refuse this
            node.
    """

    def __init__(
        self,
        folder: DataDir,
        members: Members,
        *,
        needs_all: bool,
        patience_s: float,
        now: Callable[[], float],
        term: Callable[[], int],
    ) -> None:
        self._folder = folder
        self._members = members
        self._needs_all = needs_all
        self._now = now
        self._term = term
        self._patient_until = self._warn_at = now() + patience_s
        self._accepted_by = {members.own.id}
        members.listeners.append(self._confirm)

    def may_stand(self) -> bool:
        """Whether this node may start an election.

        A founder waits until the other founders have accepted its data folder, unless a term above
        0 shows that an election has already been held.
        """
        if not self._folder.is_new or self._term():
            return True
        if not self._needs_all:
            return self._now() >= self._patient_until
        if self._now() >= self._warn_at:
            self._warn_at = self._now() + WARNING_PERIOD_S
            logger.warning(
                "%s: waiting for %s before founding the cluster; if the cluster already exists,"
                " restart this node with --rejoin",
                self._members.own.id, ", ".join(self._missing()),
            )  # fmt: skip
        return False

    def accepted_by(self, peer: PeerNode) -> None:
        """Records that a voting peer has checked this node's data folder ID and accepted it."""
        self._accepted_by.add(peer.id)
        self._confirm()

    def refused_by(self, peer_id: str, reason: str) -> None:
        """Handles a peer's refusal of this node's data folder.

        If the other founders have not all accepted the folder yet, it marks the folder as refused
        and raises FolderRefused, which stops the node. Otherwise it does nothing.
        """
        if self._folder.is_new:
            reason = f"{peer_id} reports {reason}"
            # The node must stop even if the refusal cannot be written to its folder.
            with contextlib.suppress(OSError):
                self._folder.mark_refused(reason)
            raise FolderRefused(self._members.own.id, reason)

    def _missing(self) -> list[str]:
        founders = set(self._members.founding.voters) - self._accepted_by
        return sorted(id_ for id_ in founders if not self._members.is_removed(id_))

    def _confirm(self) -> None:
        if self._folder.is_new and not self._missing():
            try:
                self._folder.confirm()
            except OSError as error:
                logger.warning("cannot update %s: %s", self._folder.path, error)
