"""`tocsin certs`: the certificates by which nodes know each other, made by `tocsin_node.certs`."""

from __future__ import annotations

import importlib
from pathlib import Path
from shlex import quote

import click

from tocsin.cli._files import BadInput
from tocsin.cli._needs_node import need_node
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli.node import checked_config

days_option = click.option(
    "--days",
    type=Whole(1, 3650),
    default=825,
    show_default=True,
    help="Validity period of the node certificates in days.",
)


@click.group()
@global_options
def certs() -> None:
    """Create and renew TLS certificates for the nodes.

    \b
    Examples:
      tocsin certs create ./certs
      tocsin certs renew prod
    """


@certs.command(short_help="Create a CA and a certificate for each node.")
@click.argument("folder", type=click.Path(path_type=Path))
@days_option
@global_options
@pass_settings
def create(settings: Settings, /, *, folder: Path, days: int) -> None:
    """Create a certificate authority (CA) and a certificate for each node in FOLDER.

    Only the owner can read the files, and existing files are never overwritten. Each node needs
    ca.crt and its own `<id>.crt` and `<id>.key`. Set raft.certs in the cluster file to their
    directory. ca.key signs new certificates: keep it off the nodes.

    \b
    Examples:
      tocsin certs create ./certs
      tocsin certs create /etc/tocsin/certs --days 365 -c cluster.yaml
    """
    need_node("tocsin certs")
    config = checked_config(settings.cluster_file)
    module = importlib.import_module("tocsin_node.certs")
    try:
        made = module.create(
            folder, config.cluster_id, config.node_ids, days=days, hosts=config.hosts()
        )
    except module.CertificateError as error:
        raise BadInput(str(error)) from error
    click.echo(f"created a CA and {len(made)} certificates in {folder}, valid for {days} days")
    click.echo(f"put `certs: {folder}` under raft: in {settings.cluster_file}", err=True)


@certs.command(short_help="Write the folder of a node that will join the cluster.")
@click.argument("node_id", metavar="ID")
@click.argument("host", metavar="HOST[:PORT]")
@click.option(
    "--folder",
    type=click.Path(path_type=Path, file_okay=False),
    default=".",
    help="The folder from tocsin cluster init, which holds ca.key.  [default: the current one]",
)
@days_option
@global_options
@pass_settings
def issue(settings: Settings, /, *, node_id: str, host: str, folder: Path, days: int) -> None:
    """Write a new node's certificate and cluster file into a subfolder named ID.

    Settings are copied from -c, else from the most recently changed cluster file in the folder.
    The node's address is added to the credential files there. No host is contacted.

    \b
    Examples:
      tocsin certs issue n4 d.example --folder prod
    """
    need_node("tocsin certs")
    provision = importlib.import_module("tocsin_node.provision")
    try:
        node = provision.new_node(node_id, host)
        updated = provision.issue(folder, node, days=days, source=settings.config)
    except provision.ERRORS as error:
        raise BadInput(str(error)) from error
    name = node.raft_address.rpartition(":")[0]
    click.echo(f"Wrote {', '.join(map(str, [folder / node.id, *updated]))}. Next:")
    click.echo(f"  scp -r {quote(str(folder / node.id))} {quote(f'{name}:tocsin')}")
    click.echo(f"  tocsin node -c tocsin/cluster.yaml --node {node.id} --join  # on {name}")
    click.echo(f"  tocsin cluster member add {node.id} {quote(host)} --wait")


@certs.command(short_help="Reissue the node certificates from the same CA.")
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
@days_option
@global_options
@pass_settings
def renew(settings: Settings, /, *, folder: Path, days: int) -> None:
    """Reissue the node certificates in FOLDER, which holds ca.key, and print the changed files.

    Keys stay the same. Copy the changed files to the nodes in any order; a running node loads them
    without a restart. The CA is extended too if it is near its end. Host names come from -c, else
    from each node's cluster file in FOLDER, else from the old certificate.

    \b
    Examples:
      tocsin certs renew prod
      tocsin certs renew data/certs --days 365
    """
    need_node("tocsin certs")
    config = checked_config(settings.config) if settings.config else None
    provision = importlib.import_module("tocsin_node.provision")
    try:
        changed = provision.renew(folder, days=days, config=config)
    except provision.ERRORS as error:
        raise BadInput(str(error)) from error
    for path in changed:
        click.echo(path)
    click.echo(f"renewed for {days} days; copy each node's changed files to its host", err=True)
    if folder / "ca.crt" in changed:
        click.echo(
            "the CA was extended: put ca.crt into any other credential files before the old "
            "one expires",
            err=True,
        )
