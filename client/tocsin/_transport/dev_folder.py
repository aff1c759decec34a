"""Finds the private credential of `tocsin dev`, or of a cluster with `auth: local`."""

import os
import socket
from collections.abc import Collection
from pathlib import Path

from tocsin._transport import credentials
from tocsin._transport.addresses import split_address

FOLDER = Path(".tocsin")
CREDENTIALS = FOLDER / "admin.cred"
CLUSTER_ID = "dev"
LOCAL_AUTH = "local"  # the value of `auth:` in a cluster file


def local_credentials(cluster_file: Path, cluster_id: str) -> Path:
    """The credential that `auth: local` creates. It is not in `data_dir`, which a flag can move."""
    return cluster_file.parent / f"{FOLDER}-{cluster_id}" / CREDENTIALS.name


def is_generated(path: Path) -> bool:
    """Whether a credential file is one that `tocsin dev` or `auth: local` creates."""
    return path.name == CREDENTIALS.name and path.parent.name.partition("-")[0] == FOLDER.name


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
