"""`tocsin certs`. Only `trust`, which client hosts run, works without the `node` extra."""

import ssl
from dataclasses import replace
from pathlib import Path

import click

from tocsin._input.files import read_text
from tocsin._transport import credentials
from tocsin.cli._files import READABLE_FILE, BadInput
from tocsin.cli._lazy import LazyGroup
from tocsin.cli._options import global_options


@click.group(
    cls=LazyGroup,
    lazy={
        "create": ("tocsin_node.cli.certs", "Create a CA and a certificate for each node."),
        "issue": (
            "tocsin_node.cli.certs",
            "Write the folder of a node that will join the cluster.",
        ),
        "renew": ("tocsin_node.cli.certs", "Reissue the node certificates from the same CA."),
        "rotate": ("tocsin_node.cli.certs", "Replace the CA and all node keys without downtime."),
    },
)
@global_options
def certs() -> None:
    """Create and renew TLS certificates for the nodes.

    \b
    Examples:
      tocsin certs create ./certs
      tocsin certs renew prod
    """


@certs.command(short_help="Put a CA bundle into credential files.")
@click.argument("bundle", type=READABLE_FILE)
@click.argument("files", metavar="FILE...", type=READABLE_FILE, nargs=-1, required=True)
@click.option("--force", is_flag=True, help="Also update files that share no CA with BUNDLE.")
def trust(*, bundle: Path, files: tuple[Path, ...], force: bool) -> None:
    """Replace the trusted CAs in each credential FILE with those in BUNDLE.

    Tokens stay the same, and running clients and workers pick up the change.

    \b
    Examples:
      tocsin certs trust prod/ca.crt ann.cred workers.cred
    """
    try:
        store = _trust_store(read_text(bundle, "a CA bundle"))
    except (ssl.SSLError, TypeError, ValueError) as error:
        raise BadInput(f"{bundle}: expected CA certificates in PEM") from error
    pem = "".join(map(ssl.DER_cert_to_PEM_cert, store.get_ca_certs(binary_form=True)))
    if not pem:
        raise BadInput(f"{bundle} has no CA certificate; use ca.crt")
    names = [ca["subject"] for ca in store.get_ca_certs()]
    found = {path: credentials.read(path) for path in files}
    for path, old in found.items():
        related = any(ca["subject"] in names for ca in _trust_store(old.ca).get_ca_certs())
        if not related and not force:
            raise BadInput(
                f"{path} shares no CA with {bundle}; pass --force if the bundle is that of "
                f"cluster {old.cluster_id}"
            )
    for path, old in found.items():
        credentials.write(path.resolve(), replace(old, ca=pem), replace=True)
        click.echo(path)


def _trust_store(pem: str) -> ssl.SSLContext:
    store = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    store.load_verify_locations(cadata=pem.encode("ascii", "ignore").decode())
    return store
