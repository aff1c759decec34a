"""`tocsin node` runs one node of a cluster file."""

import click

from tocsin.cli._options import Settings, config_option, pass_settings
from tocsin_node.__main__ import main
from tocsin_node.cli.up import node_arguments


@click.command()
@click.option(
    "--node", "node_id", required=True, metavar="ID", help="Id of the node in the cluster file."
)
@click.option("--data-dir", metavar="DIR", help="Override data_dir from the cluster file.")
@click.option(
    "--rejoin", is_flag=True, help="Rejoin with an empty data directory after losing the old one."
)
@click.option("--join", is_flag=True, help="Join a running cluster as a new member.")
@click.option(
    "--new-cluster",
    is_flag=True,
    help="Create a cluster from an empty data directory; first start only.",
)
@click.option("--stop-with-stdin", is_flag=True, hidden=True)
@config_option
@pass_settings
@click.pass_context
def node(
    ctx: click.Context,
    settings: Settings,
    /,
    *,
    node_id: str,
    data_dir: str | None,
    rejoin: bool,
    join: bool,
    new_cluster: bool,
    stop_with_stdin: bool,
) -> None:
    """Run one node of a cluster file until SIGTERM or Ctrl-C.

    After a disk loss, start the node once with --rejoin and an empty data directory. It does not
    vote until it has recovered every entry that it had acknowledged. All other nodes must be
    running for that. On a sharded node, --rejoin applies to each shard whose directory is empty.

    \b
    Examples:
      tocsin node --node n1 -c cluster.yaml
      tocsin node --node n1 --rejoin
      tocsin node --node n4 --join
    """
    arguments = node_arguments(node_id, settings.cluster_file, data_dir)
    flags = {"--rejoin": rejoin, "--join": join, "--new-cluster": new_cluster}
    flags["--stop-with-stdin"] = stop_with_stdin
    ctx.exit(main([*arguments, *filter(flags.get, flags)]))
