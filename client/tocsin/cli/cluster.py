"""`tocsin cluster`: node status, backups, leadership transfer and the trusted clock."""

import contextlib
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from tocsin._safe_mode import SAFE_MODE_QUEUE
from tocsin.cli import _complete, _output
from tocsin.cli._health import (
    EXIT_DEGRADED,
    Health,
    Node,
    ask_nodes,
    majority,
    require_answer,
)
from tocsin.cli._json import as_json
from tocsin.cli._lazy import LazyGroup
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.errors import ApiError, NoLeader, Unavailable
from tocsin.types import Backup, ClusterStatus, Member, NodeRole, PauseCause, QueueKind, Restored

IN_FLIGHT_SHOWN = 10
# The most log entries that a follower may lag and still be the source of a backup.
BACKUP_LAG_MAX = 100


@click.group(
    cls=LazyGroup,
    lazy={
        "init": ("tocsin_node.cli.cluster_init", "Write the files for a cluster on several hosts."),
        "member": ("tocsin.cli.member", "List, add and remove nodes."),
        "resume": ("tocsin.cli.resume", "Review and end the pause of a restore."),
        "tzdata": ("tocsin.cli.tzdata", "Update the time zone database."),
        "upgrade": ("tocsin.cli.upgrade", "Finalize an upgrade whose schema is pinned."),
    },
)
@global_options
def cluster() -> None:
    """Show cluster status, take backups and transfer leadership.

    \b
    Examples:
      tocsin cluster status
      tocsin cluster backup monday.tocsin
      tocsin cluster member list
      tocsin cluster leader transfer n2
      tocsin cluster clock trust n2
      tocsin cluster tzdata plan
    """


@cluster.command(short_help="Show the state of every node.")
@global_options
@pass_settings
@click.pass_context
def status(ctx: click.Context, settings: Settings) -> None:
    """Show the state of every node. This also works without a leader.

    SKEW is how far a node's wall clock is ahead of cluster time. A stuck or rejoining node does
    not count towards the quorum. Each ALARM line needs an operator's attention. In a large
    fleet, standby coverage compares the workers that stand by on each node with the best voter's,
    and a warning gives the share of workers that the next leader could not call.

    Exit code: 0 if healthy, 8 if a node is down or joining or there is an alarm, 5 if there is
    no leader.

    \b
    Examples:
      tocsin cluster status
      tocsin cluster status -o json | jq -r .leaderId
    """
    nodes = ask_nodes(settings)
    require_answer(nodes)
    health = Health(nodes)
    _output.show_object(
        settings,
        lambda: _status_json(health),
        name=health.leader,
        text=lambda: _print_nodes(health),
    )
    if health.best.shard_count > 1 and settings.output in ("table", "wide"):
        _print_shards(settings)
    if health.leader and health.restored is not None and settings.output in ("table", "wide"):
        _note_restore_pause(settings)
    if not health.leader:
        reason, remedy = health.why_no_leader()
        where = " in this shard" if health.best.shard_count > 1 else ""
        raise NoLeader(f"no leader{where}: {reason}", hint=remedy)
    if health.voters_up < len(nodes) or health.alarms:
        ctx.exit(EXIT_DEGRADED)


@cluster.command(short_help="Save the state of the cluster to a file.")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--node", metavar="ID", help="Node to back up.  [default: a follower]")
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@global_options
@pass_settings
def backup(settings: Settings, /, *, file: Path, node: str | None, force: bool) -> None:
    """Save the state of the cluster to FILE while the cluster keeps running.

    FILE is written atomically. It contains all writes acknowledged before the backup began, unless
    the node cannot catch up with a leader in 5 seconds. Restore it with tocsin restore.

    \b
    Examples:
      tocsin cluster backup monday.tocsin
      tocsin cluster backup /backups/tocsin --force --node n3
    """
    if str(file) == "-":
        raise click.UsageError("a backup is written to a file and not to stdout: give its path")
    if file.exists() and not force:
        raise click.ClickException(f"{file} exists; --force replaces it")
    source = _node_to_copy(ask_nodes(settings), node)
    with source.client(settings) as client:
        made = replace(client.backup(file, progress=_progress()), node_id=source.id)
    _output.show_object(
        settings,
        lambda: _backup_json(made),
        name=str(made.path),
        text=lambda: click.echo(
            f"{_output.safe(str(made.path))}: entry {made.index} of {made.node_id},"
            f" {made.size_bytes} bytes, sha256 {made.sha256}"
        ),
    )


def _node_to_copy(nodes: list[Node], wanted: str | None) -> Node:
    """The wanted node, or else an up-to-date one. Prefers a follower, as the leader is busy."""
    if wanted is not None:
        named = next((node for node in nodes if node.id == wanted), None)
        if named is None:
            known = ", ".join(node.id for node in nodes)
            raise click.UsageError(f"unknown node {wanted!r}; the nodes are {known}")
        return named
    require_answer(nodes)
    health = Health(nodes)
    answers = {
        node.id: node.status
        for node in nodes
        if node.status is not None and not node.status.rejoining and health.is_replicating(node)
    }
    if not answers:
        raise Unavailable(
            "every reachable node is rejoining or stuck, and may not have the cluster's data",
            hint="check tocsin cluster status, or choose a node with --node",
        )
    newest = max(answer.applied_index for answer in answers.values())
    current = [
        node
        for node in nodes
        if node.id in answers and newest - answers[node.id].applied_index <= BACKUP_LAG_MAX
    ]
    return next((node for node in current if node.id != health.leader), current[0])


def _progress() -> Callable[[int, int], None] | None:
    """A callback that prints a backup's progress, or None if stderr is not a terminal."""
    if not sys.stderr.isatty():
        return None

    def show(received: int, total: int) -> None:
        end = "\n" if received == total else ""
        percent = 100 * received // max(total, 1)
        click.echo(f"\r{percent:3} %  {received} of {total} bytes{end}", err=True, nl=False)

    return show


def _backup_json(made: Backup) -> dict[str, Any]:
    return {
        "file": str(made.path),
        "nodeId": made.node_id,
        "index": str(made.index),
        "sizeBytes": str(made.size_bytes),
        "sha256": made.sha256,
    }


@cluster.group()
@global_options
def leader() -> None:
    """Transfer leadership to another node.

    \b
    Examples:
      tocsin cluster leader transfer n2
    """


@leader.command(short_help="Make another node the leader.")
@click.argument("node", required=False, default="", shell_complete=_complete.nodes)
@click.option("--shard", type=Whole(0, 999_999), metavar="ID", help="Its shard.  [default: 0]")
@global_options
@pass_settings
def transfer(settings: Settings, /, *, node: str, shard: int | None) -> None:
    """Transfer leadership to NODE, or to any fit, up-to-date node, and print the new leader.

    Writes pause for up to three seconds. If NODE is behind, unreachable or unfit, the transfer
    fails and the leader does not change.

    \b
    Examples:
      tocsin cluster leader transfer
      tocsin cluster leader transfer n2
    """
    with settings.client() as client:
        leads = client.transfer_leadership(node, shard=shard)
    _output.show_object(
        settings,
        lambda: {"leaderId": leads},
        name=leads,
        text=lambda: click.echo(f"{leads} leads"),
    )


@cluster.group(short_help="Choose the clock to trust.")
@global_options
def clock() -> None:
    """Choose the clock to trust when the nodes disagree, or confirm a jump of their clocks.

    \b
    Examples:
      tocsin cluster clock trust n2
    """


@clock.command(short_help="Use one node's wall clock as cluster time.")
@click.argument("node_id", metavar="NODE", shell_complete=_complete.nodes)
@global_options
@pass_settings
def trust(settings: Settings, node_id: str) -> None:
    """Use one node's wall clock as cluster time, until a majority of clocks agrees again.

    If the whole cluster restarts and no majority of its wall clocks agrees, no job fires until you
    do this. It also confirms a jump of the clocks by a day or more.

    Check the node's date first. Cluster time never moves backwards, so a date in the future runs
    work early, and then stops all schedules until that date.

    \b
    Examples:
      tocsin cluster clock trust n2
    """
    with settings.client() as client:
        time = client.trust_clock(node_id)
    _output.show_object(
        settings,
        lambda: {"trustedNode": node_id, "clusterTime": time.isoformat().replace("+00:00", "Z")},
        name=node_id,
        text=lambda: click.echo(f"cluster time is {time:%Y-%m-%dT%H:%M:%SZ}, set from {node_id}"),
    )


def quorum_words(up: int, count: int) -> str:
    """One line on how many more node failures the cluster tolerates."""
    spare = up - majority(count)
    if spare < 0:
        return f"quorum lost: {up} of {count} nodes up, {majority(count)} needed"
    if spare == 0:
        return f"quorum {up}/{count}: one more failure stops the cluster"
    more = "one more failure" if spare == 1 else f"{spare} more failures"
    return f"quorum {up}/{count}: tolerates {more}"


def _print_nodes(health: Health) -> None:
    # A stuck node's index may belong to another log.
    newest = max(
        (answer.commit_index for answer in health.answers if not health.is_stuck(answer.node_id)),
        default=0,
    )
    rows = []
    for node in health.nodes:
        status = node.status
        if status is None:
            rows.append([node.id, "-", "NO", *["-"] * 5, node.api_address, *["-"] * 4])
            continue
        member = health.members.get(node.id)
        lag = newest - status.applied_index
        leads = node.id == health.leader and node.role is NodeRole.LEADER
        rows.append(
            [
                node.id,
                "LEADER" if leads else _role_words(node, member),
                "yes",
                str(status.term),
                str(status.commit_index),
                str(status.applied_index),
                "-" if lag < 0 and health.is_stuck(node.id) else str(max(0, lag)),
                str(status.process_id or "-"),
                node.api_address,
                status.version,
                _skew_words(member),
                "-" if member is None else member.tzdata_version or "-",
                _fit_words(member),
            ]
        )
    _output.table(
        [
            *("NODE", "ROLE", "REACHABLE", "TERM", "COMMIT", "APPLIED", "LAG"),
            *("PID", "API", "VERSION", "SKEW", "TZDATA", "FIT"),
        ],
        rows,
        right=[False, False, False, True, True, True, True, True, False, False, True, False, False],
        spare=("COMMIT", "APPLIED", "TZDATA", "TERM", "SKEW", "VERSION", "API"),
    )
    if health.blocking_refusal:
        click.echo("no quorum: the nodes refuse each other")
    elif health.awaits_founders:
        click.echo(f"not founded: {len(health.answers)} of {len(health.nodes)} founders are up")
    else:
        hidden = health.out_of_reach
        up = health.voters_up + sum(not node.learner for node in hidden)
        click.echo(quorum_words(up, health.voters))
        if hidden:
            names = ", ".join(node.id for node in hidden)
            click.echo(f"up, but not reachable from here: {names}; add their addresses to -e")
    click.echo(_work_words(health.best))
    if any(answer.standby_count for answer in health.answers):
        click.echo(f"standby coverage: {', '.join(map(_coverage_words, health.nodes))}")
    click.echo(_clock_words(health.best))
    for alarm in health.alarms:
        click.echo(f"ALARM: {_output.safe(alarm)}")
    for warning in health.warnings:
        click.echo(f"warning: {_output.safe(warning)}")
    if health.restored is not None:
        _print_restored(health.restored)


def _role_words(node: Node, member: Member | None) -> str:
    if member is not None and member.replication_fault:
        return "stuck"
    if node.learner:
        return "learner"
    rejoining = node.status is not None and node.status.rejoining
    return "rejoining" if rejoining else node.role.lower()


def _skew_words(member: Member | None) -> str:
    """By how much a wall clock is ahead of cluster time."""
    if member is None or member.clock_skew is None:
        return "-"
    return f"{member.clock_skew.total_seconds():+.3f}s"


def _fit_words(member: Member | None) -> str:
    """Whether a node is fit to lead. The alarms give the reasons if it is not."""
    if member is None or not member.tzdata_version:
        return "-"
    return "NO" if member.unfit_reasons else "yes"


def _coverage_words(node: Node) -> str:
    if node.status is None or node.status.standby_coverage is None:
        return f"{_output.safe(node.id)} unknown"
    note = " (workers are redialling it)" if node.status.awaits_standbys else ""
    return f"{_output.safe(node.id)} {node.status.standby_coverage:.0%}{note}"


def _work_words(status: ClusterStatus) -> str:
    """Counts of jobs, runs and workers, and of problems with the commands that list them."""
    words = [
        _counted(status.job_count, "job"),
        _counted(status.active_run_count, "active run"),
        _counted(status.worker_count, "worker"),
    ]
    if status.alert_count:
        words.append(f"{_counted(status.alert_count, 'alert')} (tocsin doctor)")
    else:
        words.append("no alerts")
    if status.dead_letter_count:
        letters = _counted(status.dead_letter_count, "dead letter")
        words.append(f"{letters} (tocsin run list --state failed)")
    else:
        words.append("no dead letters")
    return ", ".join(words)


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def _clock_words(status: ClusterStatus) -> str:
    """One line on cluster time and where it comes from."""
    sources = {
        "continued": "continued from an earlier leader",
        "majority": "from the wall clocks of a majority",
        "trusted": f"from the clock of {_output.safe(status.trusted_node)}, trusted by an operator",
        "unconfirmed": "continued from before the wall clocks jumped",
        "none": "unknown, so no job fires",
    }
    time = "-" if status.cluster_time is None else f"{status.cluster_time:%Y-%m-%dT%H:%M:%S.%f}"
    source = sources.get(status.clock_source, "source not yet reported by a leader")
    return f"clock {time[:-3]}Z: {source}; tzdata {status.tzdata_version or '-'}"


def _print_shards(settings: Settings) -> None:
    with contextlib.suppress(ApiError), settings.client() as client:
        shards = client.list_shards()
        leaders = (f"{each.id} {each.leader_id or 'NONE'}" for each in shards)
        click.echo(f"leaders by shard: {_output.safe(', '.join(leaders))} (tocsin shard list)")
        if silent := ", ".join(str(each.id) for each in shards if each.error):
            click.echo(f"the totals may leave out the jobs and runs of shard {silent}")


def _note_restore_pause(settings: Settings) -> None:
    with contextlib.suppress(ApiError), settings.client() as client:
        paused = client.list_queues(QueueKind.QUEUE, "paused=true", stale_ok=True)
        names = {each.name for each in paused if each.paused_by is PauseCause.RESTORE}
        if SAFE_MODE_QUEUE in names:
            click.echo("safe mode: no job fires or runs (tocsin cluster resume)")
        elif count := len(names):
            click.echo(f"{_counted(count, 'queue')} paused by the restore (tocsin cluster resume)")


def _print_restored(restored: Restored) -> None:
    when = (
        f"{restored.restore_time:%Y-%m-%d %H:%M:%SZ}"
        if restored.restore_time
        else "an unknown time"
    )
    count = restored.in_flight_count
    click.echo(f"restored from a backup at {when}; {count} runs were possibly in flight")
    for name in restored.in_flight_runs[:IN_FLIGHT_SHOWN]:
        click.echo(f"  {_output.safe(name)}")
    if count > IN_FLIGHT_SHOWN:
        click.echo(f"  and {count - IN_FLIGHT_SHOWN} more: tocsin cluster status -o json")


def _status_json(health: Health) -> dict[str, Any]:
    return {
        "clusterId": health.answers[0].cluster_id,
        "restored": as_json(health.restored) if health.restored is not None else None,
        "leaderId": health.leader,
        "nodesUp": health.voters_up,
        "nodesNeeded": majority(health.voters),
        "alarms": health.alarms,
        "warnings": health.warnings,
        "nodes": [
            {
                "id": node.id,
                "apiAddress": node.api_address,
                "reachable": node.status is not None,
                "replicating": bool(health.leader) and health.is_replicating(node),
                "role": node.role.value,
                "status": as_json(node.status) if node.status else None,
            }
            for node in health.nodes
        ],
    }
