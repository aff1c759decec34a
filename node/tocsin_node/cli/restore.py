"""`tocsin restore`: creates data folders from a backup, while all nodes are stopped."""

import contextlib
import dataclasses
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from tocsin._transport.addresses import is_loopback, split_address
from tocsin.cli import _output
from tocsin.cli._bridge import checked_config
from tocsin.cli._files import READABLE_FILE
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, config_option, output_option, pass_settings
from tocsin_node.config import Config
from tocsin_node.raft.errors import RaftError
from tocsin_node.raft.storage.backup import SAFE_SUFFIX, starts_paused
from tocsin_node.recovery import restore as restoring
from tocsin_node.shards.backup import bundle
from tocsin_node.shards.backup import restore as sharded
from tocsin_node.shards.process import folders

ALL = "all"
SHOWN = 20  # in-flight runs listed in the text output


@click.command()
@click.argument("backup", type=READABLE_FILE)
@click.option(
    "--node",
    default=ALL,
    metavar="ID",
    show_default=True,
    help="Node whose data directory to create.",
)
@click.option(
    "--paused/--no-paused",
    default=None,
    help="Start with every queue paused, until tocsin cluster resume.  "
    "[default: paused; with --incarnation, as on the first machine]",
)
@click.option(
    "--safe-mode",
    is_flag=True,
    help="As --paused, and also stop schedules and the leader's other work on jobs.",
)
@click.option(
    "--floor",
    type=Whole(0),
    default=0,
    metavar="INDEX",
    help="Start fencing tokens above this value, in case a clock was wrong.",
)
@click.option(
    "--at",
    type=Whole(1),
    metavar="INDEX",
    help="Value printed by the restore on the first machine.",
)
@click.option(
    "--incarnation",
    default="",
    metavar="ID",
    help="Value printed by the restore on the first machine.",
)
@click.option(
    "--without-shard",
    "without",
    type=Whole(1),
    multiple=True,
    metavar="SHARD",
    help="Give up a shard that BACKUP lacks, and its namespaces. Repeatable.",
)
@click.option("--data-dir", metavar="DIR", help="Override data_dir from the cluster file.")
@config_option
@output_option
@pass_settings
def restore(
    settings: Settings,
    /,
    *,
    backup: Path,
    node: str,
    paused: bool | None,
    safe_mode: bool,
    floor: int,
    at: int | None,
    incarnation: str,
    without: tuple[int, ...],
    data_dir: str | None,
) -> None:
    """Restore a cluster's data directories from BACKUP. Stop all nodes first.

    The directories must be empty: move the old ones aside and keep them. The restored log starts
    far above every fencing token issued so far, and its first entry ends all leases. Nodes and
    workers from before the restore are rejected. Changes made after the backup are lost;
    occurrences due since then run late. No run starts until tocsin cluster resume, because the
    backup can have work that was since done or cancelled. A node's shards are restored together.

    All nodes must start from identical data. On several machines, restore one node first, then copy
    the same file to each other machine and pass the --at and --incarnation values that it printed.
    A different file is refused. Until the nodes start, repeating the command is safe.

    \b
    Examples:
      tocsin restore monday.tocsin
      tocsin restore monday.tocsin --node n1 -c cluster.yaml
    """
    if (at is None) != (not incarnation):
        raise click.UsageError("--at and --incarnation must be given together")
    if paused is False and (safe_mode or starts_paused(incarnation)):
        raise click.UsageError("--no-paused contradicts --safe-mode, or a paused --incarnation")
    if paused is None:
        paused = not incarnation  # A given incarnation already records the first machine's choice.
    config = checked_config(settings.cluster_file)
    if data_dir:
        config = dataclasses.replace(config, data_dir=Path(data_dir).absolute())
    if node not in (ALL, *config.node_ids):
        known = ", ".join(config.node_ids)
        raise click.UsageError(f"{settings.cluster_file} has no node {node!r}; it lists {known}")
    wanted = config.node_ids if node == ALL else [node]
    plan, shards = _make(
        config,
        wanted,
        backup,
        without,
        floor=floor,
        at=at,
        incarnation=incarnation,
        paused=paused,
        safe_mode=safe_mode,
    )
    made = {node_id: config.node_data_dir(node_id) for node_id in wanted}
    hosts = {
        split_address(each.raft_address)[0]
        for each in config.nodes
        if not is_loopback(each.raft_address)
    }
    if node == ALL and len(hosts) > 1 and at is None:
        _output.note(
            "warning: separate restores do not form a cluster; on the other hosts, use this file"
            f" and add: --at {plan.at} --incarnation {plan.incarnation} --node ID"
        )
    if at is None and settings.output in ("table", "wide"):
        _output.note(
            f"the members will be {', '.join(config.node_ids)}, as {settings.cluster_file} lists"
            " them; a backup does not record added or removed nodes"
        )
    again = ["tocsin", "restore", str(backup), "-c", str(settings.cluster_file)]
    again += ["--data-dir", data_dir] if data_dir else []
    again += [word for shard in without for word in ("--without-shard", str(shard))]
    again += ["--at", str(plan.at), "--incarnation", plan.incarnation, "--node"]
    # With --at, this is a later host, and the first one has printed the commands for all.
    missing = [id_ for id_ in config.node_ids if id_ not in made] if at is None else []
    _output.show_object(
        settings,
        lambda: {
            "backup": str(backup),
            "backupIndex": str(plan.backup_index),
            "firstIndex": str(plan.at),
            "incarnation": plan.incarnation,
            "folders": {node_id: str(folder) for node_id, folder in made.items()},
            "paused": starts_paused(plan.incarnation),
            "safeMode": plan.incarnation.endswith(SAFE_SUFFIX),
            "inFlightRuns": list(plan.in_flight),
            **(_shards_json(shards) if shards else {}),
        },
        name=plan.incarnation,
        text=lambda: _tell(plan, _folders(config, wanted, shards), missing, again),
    )
    if shards is not None:
        _warn(shards)


def _make(
    config: Config, wanted: Sequence[str], backup: Path, without: Sequence[int], **decided: Any
) -> tuple[restoring.Plan, sharded.ShardedPlan | None]:
    """Makes the nodes' folders, and returns what was decided for them."""
    try:
        if not bundle.is_bundle(backup):
            with contextlib.suppress(restoring.HasShards):
                plan = restoring.plan(config, backup, node_ids=wanted, **decided)
                if without:
                    raise click.UsageError(f"--without-shard: {backup} has no shards")
                _require_empty(config, wanted, plan, None)
                for node_id in wanted:
                    restoring.make(config, node_id, plan)
                return plan, None
        shards = sharded.plan(config, backup, node_ids=wanted, without=without, **decided)
        _require_empty(config, wanted, shards.start, shards)
        sharded.make(config, wanted, shards)
        return shards.start, shards
    except (RaftError, ValueError) as error:
        raise click.ClickException(str(error)) from error


def _folders(
    config: Config, wanted: Sequence[str], shards: sharded.ShardedPlan | None
) -> dict[Path, str]:
    """The folders to make, and the node of each."""
    return {
        folders.shard_folder(config.data_dir, node_id, shard): node_id
        for node_id in wanted
        for shard in (shards.shards if shards else [0])
    }


def _require_empty(
    config: Config, wanted: Sequence[str], plan: restoring.Plan, shards: sharded.ShardedPlan | None
) -> None:
    """Runs before the first folder is made: folders of two restores would not work together."""
    # A node starts every shard whose folder it finds, also one that the backup does not have.
    found = [
        folder
        for node_id in wanted
        for folder in folders.shard_folders(config.data_dir, node_id).values()
    ]
    for folder in (*_folders(config, wanted, shards), *found):
        if folder.name in plan.existing:
            continue
        if folder.name in plan.unstarted:
            raise click.ClickException(
                f"{folder} is not empty: it holds another restore of this backup, which never"
                " started; to start again, delete that restore's folder on every host"
            )
        if folder.exists() and any(folder.iterdir()):
            raise click.ClickException(
                f"{folder} is not empty: stop the node, move its folder away and keep it"
            )


def _shards_json(shards: sharded.ShardedPlan) -> dict[str, Any]:
    return {
        "shards": list(shards.shards),
        "lostNamespaces": list(shards.settlement.lost),
        "movedBackNamespaces": list(shards.settlement.moved_back),
    }


def _warn(shards: sharded.ShardedPlan) -> None:
    settlement = shards.settlement
    for name in settlement.moved_back:
        shard = settlement.directory[name].shard
        _output.note(f"namespace {name} is restored to shard {shard}, as it was before a move")
    for name in settlement.lost:
        _output.note(f"warning: namespace {name} has no complete copy, and is restored empty")


def _tell(
    plan: restoring.Plan, made: dict[Path, str], missing: list[str], again: list[str]
) -> None:
    for folder, node_id in made.items():
        repeated = "  (already restored)" if folder.name in plan.existing else ""
        click.echo(f"{node_id}  {_output.safe(str(folder))}{repeated}")
    click.echo(f"restored entry {plan.backup_index} of the backup; the log continues at {plan.at}")
    click.echo(f"incarnation {plan.incarnation}")
    if plan.in_flight:
        click.echo("runs that were leased at the time of the backup and may have continued since:")
        for name in plan.in_flight[:SHOWN]:
            click.echo(f"  {_output.safe(name)}")
        if len(plan.in_flight) > SHOWN:
            click.echo("  and more: tocsin cluster status -o json, once the cluster is up")
    if plan.incarnation.endswith(SAFE_SUFFIX):
        click.echo(
            "the cluster starts in safe mode; pause or delete the job at fault, then run: "
            "tocsin cluster resume"
        )
    elif starts_paused(plan.incarnation):
        click.echo("dispatch starts paused; once the nodes are up, run: tocsin cluster resume")
    if missing:
        _output.note(f"copy {plan.backup} from this machine to the others; no other file will do")
    for node_id in missing:
        _output.note(f"on the machine of {node_id}, run: {shlex.join([*again, node_id])}")
