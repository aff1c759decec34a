"""The `tocsin certs` commands that create certificates. The group is in `tocsin.cli.certs`."""

from pathlib import Path
from shlex import quote

import click

from tocsin._transport.addresses import is_loopback
from tocsin.cli._bridge import checked_config
from tocsin.cli._files import BadInput
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin_node.cli._rotate import run_step
from tocsin_node.security import certs, provision

days_option = click.option(
    "--days",
    type=Whole(1, 3650),
    default=825,
    show_default=True,
    help="Validity period of the node certificates in days.",
)


@click.command()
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
    config = checked_config(settings.cluster_file)
    try:
        made = certs.create(
            folder, config.cluster_id, config.node_ids, days=days, hosts=config.hosts()
        )
    except certs.CertificateError as error:
        raise BadInput(str(error)) from error
    click.echo(f"created a CA and {len(made)} certificates in {folder}, valid for {days} days")
    click.echo(f"put `certs: {folder}` under raft: in {settings.cluster_file}", err=True)


@click.command()
@click.argument("node_id", metavar="ID")
@click.argument("host", metavar="HOST[:PORT]")
@click.option(
    "--folder",
    type=click.Path(path_type=Path, file_okay=False),
    default=".",
    help="The folder from tocsin cluster init, which has ca.key.  [default: the current one]",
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
    try:
        node = provision.new_node(node_id, host)
        home = folder / node.id
        repeated = home.exists()
        updated = provision.issue(folder, node, days=days, source=settings.config)
    except provision.ERRORS as error:
        raise BadInput(str(error)) from error
    name = node.raft_address.rpartition(":")[0]
    done = "Kept the existing" if repeated else "Wrote"
    click.echo(f"{done} {', '.join(map(str, [home, *updated]))}. Next:")
    if not is_loopback(node.raft_address):
        click.echo(f"  scp -r {quote(str(home))} {quote(f'{name}:tocsin')}")
        home = Path("tocsin")
    file = quote(str(home / provision.CLUSTER_FILE))
    click.echo(f"  tocsin node -c {file} --node {node.id} --join  # on {name}")
    click.echo(f"  tocsin cluster member add {node.id} {quote(host)} --wait")


@click.command()
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
@days_option
@global_options
@pass_settings
def renew(settings: Settings, /, *, folder: Path, days: int) -> None:
    """Reissue the node certificates in FOLDER, which has ca.key, and print the changed files.

    Keys stay the same. Copy the changed files to the nodes in any order; a running node loads them
    without a restart. The CA is extended too if it is near its end. Host names come from -c, else
    from each node's cluster file in FOLDER, else from the old certificate.

    \b
    Examples:
      tocsin certs renew prod
      tocsin certs renew data/certs --days 365
    """
    config = checked_config(settings.config) if settings.config else None
    try:
        changed = provision.renew(folder, days=days, config=config)
    except provision.ERRORS as error:
        raise BadInput(str(error)) from error
    for path in changed:
        click.echo(path)
    click.echo(f"renewed for {days} days; copy each node's changed files to its host", err=True)
    if folder / "ca.crt" in changed:
        click.echo(
            "the CA was extended: update any other credential files with tocsin certs trust "
            "before the old one expires",
            err=True,
        )


@click.command()
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
@click.argument("step", type=click.Choice(["trust", "reissue", "finish", "check"]))
@days_option
@global_options
@pass_settings
def rotate(settings: Settings, /, *, folder: Path, step: str, days: int) -> None:
    """Run one step of replacing the CA in FOLDER, and print the changed files.

    trust adds a new CA, reissue gives the nodes new keys and certificates, finish removes the old
    CA, and check confirms the result. Copy the changed files to the nodes after each step.

    A step waits up to --timeout for every member to load the previous step's files. Otherwise it
    changes nothing and exits with 4. It connects with FOLDER/admin.cred if that exists.

    \b
    Examples:
      tocsin certs rotate prod trust
      tocsin certs rotate data/certs trust -c cluster.yaml
    """
    run_step(settings, folder, step, days)
