"""`tocsin cluster member`: lists, adds and removes nodes of a running cluster."""

import contextlib
import time
from collections.abc import Sequence

import click

from tocsin._runlog import HANDOVER_MAX_S, IDENTITY_PATH
from tocsin.cli import _complete, _output, _plan
from tocsin.cli._bridge import new_node
from tocsin.cli._json import as_json
from tocsin.cli._needs_node import need_node
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.errors import ApiError
from tocsin.types import Member
lazy from tocsin._transport.channel import resolve
lazy from tocsin._transport.web import WebClient
lazy from tocsin.client import Client

POLL_S = 0.5


@click.group()
@global_options
def member() -> None:
    """List, add and remove nodes.

    \b
    Examples:
      tocsin cluster member list
      tocsin cluster member add n4 d.example
      tocsin cluster member remove n1
    """


@member.command("list", short_help="List the members and the progress of joining nodes.")
@global_options
@pass_settings
def list_(settings: Settings) -> None:
    """List the members as the leader sees them. LAG is in log entries.

    \b
    Examples:
      tocsin cluster member list
    """
    with settings.client() as client:
        _show(settings, client.list_members())


@member.command(short_help="Add a node as a learner, which becomes a voter when it is ready.")
@click.argument("node_id", metavar="ID")
@click.argument("host", metavar="HOST[:PORT]")
@click.option("--wait", is_flag=True, help="Report progress until the node is a voter.")
@global_options
@pass_settings
def add(settings: Settings, /, *, node_id: str, host: str, wait: bool) -> None:
    """Add a node as a learner. The leader makes it a voter once it has caught up.

    Use the same ID and HOST as for tocsin certs issue, and start the node with --join, before or
    after this command. Repeating the command is safe.

    \b
    Examples:
      tocsin cluster member add n4 d.example --wait
    """
    need_node("tocsin cluster member add")
    node = new_node(node_id, host)
    with settings.client() as client:
        client.add_member(node.id, node.advertised)
        _show(settings, _until_voter(client, node.id) if wait else client.list_members())


@member.command(short_help="Remove a node permanently.")
@click.argument("node_id", metavar="ID", shell_complete=_complete.nodes)
@click.option("--no-wait", is_flag=True, help="Do not wait for the handover of run logs.")
@_plan.yes_option
@global_options
@pass_settings
def remove(settings: Settings, /, *, node_id: str, no_wait: bool, yes: bool) -> None:
    """Remove a node, whether or not it is running. Its id can never be used again.

    The command prints its plan, and asks on a terminal. A running node copies its run logs to the
    other members, which the command waits for, and then exits. The change is refused unless a
    majority of the remaining voters is up to date. Repeating the command is safe.

    \b
    Examples:
      tocsin cluster member remove n1
    """
    with settings.client() as client:
        members = client.list_members()
        _plan.review(_removal_steps(node_id, members), yes=yes)
        url = next((each.web_url for each in members if each.id == node_id and each.reachable), "")
        waits = bool(url) and not no_wait and _serves_logs(settings, url)
        client.remove_member(node_id)
        if waits:
            _output.note(f"waiting for {node_id} to hand over its run logs")
            deadline = time.monotonic() + HANDOVER_MAX_S
            while _serves_logs(settings, url) and time.monotonic() < deadline:
                time.sleep(POLL_S)
        elif url:
            _output.note(f"note: let {node_id} run until it exits, so that no run logs are lost")
        _show(settings, client.list_members())


def _serves_logs(settings: Settings, url: str) -> bool:
    """Whether a node's web process answers. It exits when its handover has ended."""
    file = resolve(settings.target, settings.credentials).credentials
    with contextlib.closing(WebClient(settings.timeout_s)) as web:
        try:
            web.post(url, IDENTITY_PATH, {}, token="", ca=file.current().ca if file else "")
        except ApiError:
            return False
    return True


def _removal_steps(node_id: str, members: Sequence[Member]) -> list[str]:
    """Empty if the node is not a member."""
    leaving = next((each for each in members if each.id == node_id), None)
    if leaving is None:
        return []
    role = "learner" if leaving.learner else leaving.role.lower()
    state = role if leaving.reachable else "down"
    voters = [each for each in members if each is not leaving and not each.learner]
    names = ", ".join(each.id + ("" if each.reachable else " (down)") for each in voters)
    spare = max(0, sum(each.reachable for each in voters) - len(voters) // 2 - 1)
    steps = [
        f"remove {node_id} ({state}, {leaving.raft_address}); its id can never be used again",
        f"voters afterwards: {names or 'none'}; further failures tolerated: {spare}",
    ]
    if leaving.web_url and leaving.reachable:
        steps.append(f"copy the run logs of {node_id} to the other members")
    elif leaving.web_url:
        steps.append(f"lose any run logs that only {node_id} has; copy the others again")
    return steps


def _until_voter(client: Client, node_id: str) -> Sequence[Member]:
    reported = ""
    while True:
        members = client.list_members()
        found = next((each for each in members if each.id == node_id), None)
        if found is None:
            raise click.ClickException(f"node {node_id} was removed before it became a voter")
        if not found.learner and not found.join_progress:
            return members
        lag = f" ({_lag(found, members)} entries behind)" if found.match_index else ""
        if (progress := f"{node_id}: {found.join_progress}{lag}") != reported:
            _output.note(progress)
            reported = progress
        time.sleep(POLL_S)


def _lag(one: Member, members: Sequence[Member]) -> int:
    return max(each.match_index for each in members) - one.match_index


def _show(settings: Settings, members: Sequence[Member]) -> None:
    if settings.output == "name":
        for each in members:
            click.echo(_output.safe(each.id))
        return
    _output.show_object(
        settings,
        lambda: {"members": [as_json(each) for each in members]},
        name="",
        text=lambda: _print_table(members),
    )


def _print_table(members: Sequence[Member]) -> None:
    rows = [
        [
            each.id,
            "learner" if each.learner else each.role.lower(),
            each.raft_address,
            each.api_address,
            str(_lag(each, members)) if each.match_index else "-",
            each.join_progress or each.replication_fault or ("ok" if each.reachable else "down"),
        ]
        for each in members
    ]
    _output.table(["NODE", "ROLE", "RAFT", "API", "LAG", "STATUS"], rows)
    voters = sum(not each.learner for each in members)
    if voters % 2 == 0:
        _output.note(f"note: {voters} voters tolerate no more failures than {voters - 1}")
