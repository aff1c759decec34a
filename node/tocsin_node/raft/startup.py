"""Decides whether a node may start on an empty data folder.

A folder can be empty by accident, for example because its disk is not mounted.
"""

import os
from collections.abc import Collection
from pathlib import Path
from typing import Literal

from tocsin_node.raft.errors import StartRefused
from tocsin_node.raft.storage.datadir import IDENTITY_NAME, is_new

StartFlag = Literal["join", "rejoin", "new-cluster"] | None


def check_start(
    folder: Path, node_id: str, founders: Collection[str], flag: StartFlag, *, can_grow: bool
) -> bool:
    """Checks that `flag` (--join, --rejoin, --new-cluster or none) suits the data folder.

    Returns whether the node starts without a vote, as a joining or rejoining node does. Raises
    StartRefused if it must not start. Nothing is written.
    """
    empty = not os.access(folder / IDENTITY_NAME, os.F_OK)
    if flag == "join" and not can_grow:
        raise StartRefused("--join needs auth: in the cluster file")
    if flag in ("join", "rejoin"):
        return empty or flag == "rejoin"
    if flag == "new-cluster" and not is_new(folder):
        raise StartRefused(f"data folder {folder} is not empty: start without --new-cluster")
    if empty and node_id not in founders:
        raise StartRefused(
            f"data folder {folder} is empty and node {node_id} is not a founder:"
            " start it with --join"
        )
    if empty and can_grow and len(founders) == 1 and flag is None:
        raise StartRefused(
            f"data folder {folder} is empty: start once with --new-cluster to create a cluster, or"
            f" with --rejoin if node {node_id} lost its data and the cluster has other members"
        )
    return False
