"""`tocsin host`: lists and removes the hosts on which `each_host` jobs run."""

from typing import Any

import click

from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output
from tocsin.cli._fleet import Listing, list_options
from tocsin.cli._json import as_json
from tocsin.cli._options import Settings, global_options, partial_option, pass_settings
from tocsin.cli._output import Column
from tocsin.types import Host

_STATES = "connected", "disconnected", "absent"


@click.group()
@global_options
def host() -> None:
    """List and remove the hosts on which `each_host` jobs run.

    A host joins the roster of a queue when a worker of that queue starts with --host.

    \b
    Examples:
      tocsin host list
      tocsin host remove web3
    """


@host.command("list", short_help="List the hosts in the roster.")
@list_options(_STATES, ("queue", "principal"))
@partial_option
@global_options
@pass_settings
def list_(settings: Settings, /, **options: Any) -> None:
    """List the hosts in the roster, including absent ones.

    \b
    Examples:
      tocsin host list --queue web
      tocsin host list --state absent
      tocsin host list --group-by queue
    """
    listing, empty = Listing(settings, **options), "no hosts; start a worker with --host NAME"
    with settings.client() as client:
        hosts = client.list_hosts(listing.queue)
    hosts = [each for each in hosts if listing.matches(_state(each), [each.name], each.labels)]
    if listing.group_by:
        members = ((getattr(each, listing.group_by), {_state(each): 1}) for each in hosts)
        listing.show_groups(members, _STATES, empty=empty)
        return
    listing.show(
        hosts,
        [
            Column("HOST", lambda each: each.name),
            Column("QUEUE", lambda each: each.queue),
            Column("STATE", _state_text),
            Column("LABELS", lambda each: ",".join(map("=".join, sorted(each.labels.items())))),
            Column("PRINCIPAL", lambda each: each.principal, wide=True),
            Column("JOINED", lambda each: shown_instant(each.join_time), wide=True),
        ],
        to_json=as_json,
        name=lambda each: each.name,
        empty=empty,
    )


def _state(found: Host) -> str:
    if found.connected:
        return "connected"
    return "disconnected" if found.absent_since_time is None else "absent"


def _state_text(found: Host) -> str:
    state = _state(found)
    return f"absent since {shown_instant(found.absent_since_time)}" if state == "absent" else state


@host.command(short_help="Remove a host from the roster.")
@click.argument("name")
@click.option(
    "--queue",
    default="",
    metavar="NAME",
    shell_complete=_complete.queues,
    help="Only from this queue.  [default: from every queue]",
)
@global_options
@pass_settings
def remove(settings: Settings, /, *, name: str, queue: str) -> None:
    """Remove a host whose workers have stopped. Runs that wait for it fail as host-absent.

    \b
    Examples:
      tocsin host remove web3
    """
    with settings.client() as client:
        client.remove_host(name, queue)
    _output.show_object(
        settings,
        lambda: {"name": name, "removed": True},
        name=name,
        text=lambda: click.echo(f"removed {name}"),
    )
