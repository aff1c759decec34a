"""Decides whether a sharded node, and each of its processes, may start. Nothing is written."""

from tocsin_node.config import Config
from tocsin_node.raft.errors import StartRefused, rejoin_command
from tocsin_node.raft.startup import StartFlag
from tocsin_node.raft.storage.datadir import has_identity, is_rejoining
from tocsin_node.shards.process import folders


def check_sharded_start(config: Config, node_id: str, flag: StartFlag) -> None:
    """Raises StartRefused if the flag does not fit the node's folders."""
    home, data_dir = config.node_data_dir(node_id), config.data_dir
    if flag == "join" and not config.has_access_control:
        raise StartRefused("--join needs auth: in the cluster file")
    if flag == "new-cluster":
        raise StartRefused(
            f"{data_dir} holds data of the shards of node {node_id}: start without --new-cluster"
        )
    kept = [home, *folders.shard_folders(data_dir, node_id).values()]
    is_whole = has_identity(home) and not folders.lost_shards(data_dir, node_id)
    if flag == "rejoin" and is_whole and not any(map(is_rejoining, kept)):
        raise StartRefused(
            f"no data folder of node {node_id} in {data_dir} is empty: start the node without"
            " --rejoin; or, if a shard's data is damaged or outdated, move that folder away first"
            " and then use --rejoin"
        )


def check_shard_start(
    home: Config, node_id: str, shard_id: int, flag: StartFlag
) -> tuple[Config, bool]:
    """Returns the shard's configuration, and whether it starts on a new folder without a vote.

    Raises:
        StartRefused: its folder is empty. Only home's may be, and only to join or rejoin.
    """
    folder = folders.shard_folder(home.data_dir, node_id, shard_id)
    is_empty = not has_identity(folder)
    if is_empty and (shard_id or flag not in ("join", "rejoin")):
        raise StartRefused(
            f"data folder {folder} has no data: check that its disk is mounted; if the data is"
            f" lost, restart the node once with: {rejoin_command(node_id)}"
        )
    if not shard_id:
        return home, is_empty
    return folders.shard_config(home, folders.read_plan(home, node_id, shard_id)), False
