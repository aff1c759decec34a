"""`tocsin host`: lists and removes the hosts on which `each_host` jobs run."""

from __future__ import annotations

import click

from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output
from tocsin.cli._json import as_json
from tocsin.cli._options import Settings, global_options, partial_option, pass_settings
from tocsin.cli._output import Column
from tocsin.types import Host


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
@click.option(
    "--queue", default="", metavar="NAME", shell_complete=_complete.queues, help="Only this queue."
)
@partial_option
@global_options
@pass_settings
def list_(settings: Settings, /, *, queue: str) -> None:
    """List the hosts in the roster, including absent ones.

    \b
    Examples:
      tocsin host list --queue web
    """
    with settings.client() as client:
        hosts = client.list_hosts(queue)
    _output.show_list(
        settings,
        hosts,
        [
            Column("HOST", lambda each: each.name),
            Column("QUEUE", lambda each: each.queue),
            Column("STATE", _state),
            Column("LABELS", lambda each: ",".join(map("=".join, sorted(each.labels.items())))),
            Column("PRINCIPAL", lambda each: each.principal, wide=True),
            Column("JOINED", lambda each: shown_instant(each.join_time), wide=True),
        ],
        to_json=as_json,
        name=lambda each: each.name,
        empty="no hosts; start a worker with --host NAME",
    )


def _state(found: Host) -> str:
    if found.connected:
        return "connected"
    since = found.absent_since_time
    return "disconnected" if since is None else f"absent since {shown_instant(since)}"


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
