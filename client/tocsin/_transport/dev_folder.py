"""Finds the node of `tocsin dev` from the working directory."""

from __future__ import annotations

import os
import socket
from pathlib import Path

from tocsin._transport import credentials
from tocsin._transport.addresses import split_address

FOLDER = Path(".tocsin")
CREDENTIALS = FOLDER / "admin.cred"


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
