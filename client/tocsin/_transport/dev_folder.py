"""Finds the node of `tocsin dev` from the working directory."""

from __future__ import annotations

import os
import socket
from collections.abc import Collection
from pathlib import Path

from tocsin._transport import credentials
from tocsin._transport.addresses import split_address

FOLDER = Path(".tocsin")
CREDENTIALS = FOLDER / "admin.cred"
CLUSTER_ID = "dev"


def is_cluster(cluster_id: str | None, node_ids: Collection[str]) -> bool:
    """Whether a cluster is the one that `tocsin dev` creates."""
    return cluster_id == CLUSTER_ID and len(node_ids) == 1


def is_own(path: Path) -> bool:
    """Whether it exists and belongs to this user. In /tmp, anyone could have created it."""
    try:
        return hasattr(os, "geteuid") and path.lstat().st_uid == os.geteuid()
    except OSError:
        return False


def find(*, only_if_running: bool) -> Path | None:
    """The node's credential file, if there is one."""
    if not (is_own(FOLDER) and is_own(CREDENTIALS)):
        return None
    if only_if_running:
        address = next(iter(credentials.read(CREDENTIALS).endpoints.values()))
        try:
            socket.create_connection(split_address(address), timeout=1).close()
        except OSError:
            return None
    return CREDENTIALS
