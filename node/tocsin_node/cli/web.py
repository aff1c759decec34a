"""`tocsin web` serves the dashboard and the HTTP API without running a node."""

import asyncio
from pathlib import Path

import click
from starlette.applications import Starlette

from tocsin._transport.addresses import is_address, is_loopback, join_address, split_address
from tocsin._transport.channel import resolve
from tocsin._transport.oidc import apps_of
from tocsin.cli._files import BadInput
from tocsin.cli._options import Settings, config_option, endpoint_option, pass_settings
from tocsin_node.web import serving
from tocsin_node.web.settings import Settings as WebSettings

_FILE = click.Path(path_type=Path, exists=True, dir_okay=False)


@click.command()
@click.option(
    "--listen",
    default="127.0.0.1:7100",
    show_default=True,
    metavar="HOST:PORT",
    help="Address to listen on. Beyond loopback, this needs a secured cluster and --cert.",
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="NAME",
    help="A host name that browsers use to reach this server. Repeatable.",
)
@click.option("--cert", type=_FILE, help="Serve HTTPS with this PEM certificate chain.")
@click.option("--key", type=_FILE, help="Private key, if it is not in the --cert file.")
@config_option
@endpoint_option
@pass_settings
def web(
    settings: Settings,
    /,
    *,
    listen: str,
    hosts: tuple[str, ...],
    cert: Path | None,
    key: Path | None,
) -> None:
    """Serve the dashboard and the HTTP API for a running cluster, until Ctrl-C.

    A node that has a `web:` address already does this. On a secured cluster, users log in with
    their own tokens. A server that only this machine can reach also prints a one-time link that
    logs you in with your credential file.

    \b
    Examples:
      tocsin web
      tocsin web --listen 0.0.0.0:8443 --host cron.example --cert web.crt --key web.key
    """
    if not is_address(listen):
        raise click.BadParameter("expected HOST:PORT", param_hint="--listen")
    if key and not cert:
        raise click.UsageError("--key needs --cert")
    nodes = resolve(settings.target, settings.credentials)
    file, is_private = nodes.credentials, is_loopback(listen) and not hosts
    if file is None and not is_private:
        raise BadInput("a cluster without auth is served only on loopback; see tocsin cluster init")
    if cert is None and not is_loopback(listen):
        raise BadInput(f"listening on {listen} needs --cert, because users send their tokens")
    host, port = split_address(listen)
    apps = apps_of(file.current()) if file else []
    options = WebSettings(
        endpoints=nodes,
        listen=listen,
        cluster_id=nodes.cluster_id,
        ca=(lambda: file.current().ca.encode()) if file else None,  # noqa: PLW0108 - reloads
        server_name=file.current().server_name if file else "",
        hosts=frozenset(name.lower() for name in (host, *hosts)),
        issuers={each.name: (each, None) for each in apps if not each.workload},
        tls=cert is not None,
        browser_certificate=(cert, key or cert) if cert else None,
    )
    url = f"https://{join_address((*hosts, host)[0], port)}" if cert else f"http://{listen}"

    def announce(app: Starlette) -> None:
        click.echo(f"Dashboard: {url}")
        if file is not None and file.current().token and is_private:
            click.echo(f"One-time login: {url}{app.state.links.issue(file.current().token)}")

    try:
        asyncio.run(serving.run(options, announce))
    except serving.StartError as error:
        raise click.ClickException(str(error)) from error
