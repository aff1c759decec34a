"""`tocsin cluster init`: writes the files of a secured cluster."""

import re
from pathlib import Path
from shlex import join, quote

import click

from tocsin._transport.addresses import is_loopback
from tocsin.cli._bridge import checked_config
from tocsin.cli._files import BadInput
from tocsin_node.cli.certs import days_option
from tocsin_node.security import kubernetes, provision
from tocsin_node.shards.process.folders import shard_folders


@click.command()
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
@click.argument("members", metavar="ID=HOST[:PORT]...", nargs=-1)
@click.option(
    "--from",
    "source",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Keep the id and settings of this cluster file, to move or secure an existing cluster.",
)
@click.option("--kubernetes", "namespace", metavar="NAMESPACE", help="Print Secrets for Helm.")
@click.option("--nodes", type=click.Choice(["3", "5"]), help="For --kubernetes.  [default: 3]")
@days_option
def init(
    *,
    folder: Path,
    members: tuple[str, ...],
    source: Path | None,
    namespace: str | None,
    nodes: str | None,
    days: int,
) -> None:
    """Write a certificate authority, an admin credential and one folder per node into FOLDER.

    The cluster is named after FOLDER. HOST is a name or an IP address at which nodes and clients
    reach the node. A node uses PORT (default 7101) for Raft, and the next three ports for the API,
    metrics and the dashboard. No host is contacted, and no file is overwritten.

    \b
    Examples:
      tocsin cluster init prod n1=a.example n2=b.example n3=c.example
      tocsin cluster init prod --from cluster.yaml n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3:9000
      tocsin cluster init prod --kubernetes tocsin | kubectl create -f -
    """
    if namespace is not None:
        if members or source or not re.fullmatch(r"(?!-)[a-z0-9-]{1,63}(?<!-)", namespace):
            raise click.UsageError("--kubernetes takes a namespace's name, and no hosts or --from")
        members = kubernetes.members(namespace, int(nodes or 3))
    elif nodes or not members:
        raise click.UsageError("give ID=HOST for each node, or --kubernetes and optionally --nodes")
    try:
        config = provision.init(folder, members, source=source, days=days)
    except provision.ERRORS as error:
        raise BadInput(str(error)) from error
    if namespace is not None:
        click.echo(kubernetes.first_objects(folder, config, namespace), nl=False)
        click.echo(f"Wrote cluster {config.cluster_id} to {folder}. Keep it private.", err=True)
        return
    hosts = {node.id: node.raft_address.rpartition(":")[0] for node in config.nodes}
    shared = len(set(hosts.values())) < len(hosts)
    homes = {node_id: f"tocsin-{node_id}" if shared else "tocsin" for node_id in hosts}
    local = {node.id for node in config.nodes if is_loopback(node.raft_address)}
    homes |= {node_id: str(folder / node_id) for node_id in local}
    click.echo(f"Wrote cluster {config.cluster_id} to {folder}.")
    click.echo(f"Keep {folder / 'ca.key'} safe and off the nodes: it renews their certificates.")
    if source is not None:
        click.echo("\nStop the existing nodes, then move their data:")
        existing = checked_config(source)
        for node_id in hosts:
            old = [existing.node_data_dir(node_id)]
            old += shard_folders(existing.data_dir, node_id).values()
            if existing.archive_dir(node_id).exists():
                old.append(existing.archive_dir(node_id))
            new = quote(str(folder / node_id / "data"))
            click.echo(f"  mkdir {new} && mv {join(map(str, old))} {new}")
    if remote := {node_id: host for node_id, host in hosts.items() if node_id not in local}:
        click.echo("\nCopy each folder to its host:")
    for node_id, host in remote.items():
        click.echo(f"  scp -r {quote(str(folder / node_id))} {quote(f'{host}:{homes[node_id]}')}")
    first = " --new-cluster" if len(hosts) == 1 and source is None else ""
    soon = f", all of them within {provision.FOUNDING_DAYS} days" if len(hosts) > 1 else ""
    click.echo(f"\nStart the nodes{soon if source is None else ''}:")
    for node_id, host in hosts.items():
        file = quote(f"{homes[node_id]}/cluster.yaml")
        click.echo(f"  tocsin node -c {file} --node {node_id}{first}  # on {host}")
    click.echo("\nConnect:")
    click.echo(
        f"  export TOCSIN_CREDENTIALS={quote(str(folder.absolute() / provision.ADMIN_FILE))}"
    )
    click.echo("  tocsin cluster status")
    click.echo("  tocsin web  # prints a login link for the dashboard")
