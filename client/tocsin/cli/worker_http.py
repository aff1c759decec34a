"""`tocsin worker http` and `tocsin worker notify`: the workers that make outgoing requests."""

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any
lazy import ipaddress
lazy import ssl

import click

from tocsin.cli._files import READABLE_FILE
from tocsin.cli._options import (
    Settings,
    cluster_options,
    labels_callback,
    pass_settings,
)
from tocsin.cli._worker_options import (
    check_target,
    destinations_dir_option,
    host_options,
    run_worker,
    secrets_dir_option,
    start_logging,
    worker_options,
)
lazy from tocsin._supervisor.pool import reap_orphans
lazy from tocsin._transport.tls import client_context
lazy from tocsin.workers._addresses import AddressPolicy
lazy from tocsin.workers.http import Proxy, create_http_worker
lazy from tocsin.workers.notify import create_notify_worker

_NETWORK_OPTIONS = (
    click.option(
        "--allow-network",
        "networks",
        multiple=True,
        metavar="CIDR",
        help="Also allow requests to this network, such as 10.1.0.0/16.  [repeatable; default: "
        "public addresses only]",
    ),
    click.option(
        "--allow-host",
        "hosts",
        multiple=True,
        metavar="HOST",
        help="Also allow this host or *.DOMAIN, whatever its address.  [repeatable]",
    ),
    click.option(
        "--allow-private", is_flag=True, help="Allow requests to any address, including loopback."
    ),
    click.option(
        "--ca",
        type=READABLE_FILE,
        metavar="FILE",
        help="Trust the certificates in this PEM file instead of the system's.",
    ),
    click.option(
        "--client-cert",
        type=READABLE_FILE,
        metavar="FILE",
        help="Present this PEM certificate to HTTPS servers that ask for one.",
    ),
    click.option(
        "--client-key",
        type=READABLE_FILE,
        metavar="FILE",
        help="Unencrypted key of --client-cert.  [default: in the same file]",
    ),
    click.option(
        "--proxy",
        envvar="TOCSIN_PROXY",
        metavar="URL",
        help="Send requests through this HTTP or HTTPS proxy.  [default: $TOCSIN_PROXY]",
    ),
    click.option(
        "--no-proxy",
        multiple=True,
        metavar="HOST",
        help="Connect to this host or *.DOMAIN directly.  [repeatable]",
    ),
)


def _network_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in reversed(_NETWORK_OPTIONS):
        command = option(command)
    return command


@click.command("http", short_help="Send the requests of HTTP jobs.")
@worker_options("default", "Maximum concurrent requests.")
@host_options
@secrets_dir_option
@click.option(
    "--reuse-connections",
    is_flag=True,
    help="Let requests other than POST and PATCH share connections. This saves CPU, but a request "
    "is sent again if the server closes its connection.",
)
@_network_options
@cluster_options
@pass_settings
def http_(settings: Settings, /, **options: Any) -> None:
    """Send the requests of jobs with the handler `http`, until Ctrl-C.

    Create such jobs with `tocsin job create --url`. Each request has the headers
    Tocsin-Fencing-Token, Idempotency-Key, Tocsin-Run and Tocsin-Attempt. Private addresses are
    refused by default, because anyone who can create a job chooses the URL.

    \b
    Examples:
      tocsin worker http
      tocsin worker http --allow-network 10.1.0.0/16 --queue web
      tocsin worker http --proxy http://proxy.example.com:3128 --secrets-dir /etc/tocsin/secrets
    """
    arguments = _worker_arguments(settings, options)
    arguments |= {key: options[key] for key in ("host", "labels", "reuse_connections")}
    start_logging()
    check_target(settings)
    run_worker(create_http_worker(settings.target, **arguments))


def _worker_arguments(settings: Settings, options: Mapping[str, Any]) -> dict[str, Any]:
    """The keyword arguments that both workers take."""
    if options["no_proxy"] and not options["proxy"]:
        raise click.UsageError("--no-proxy needs --proxy")
    for host in (*options["hosts"], *options["no_proxy"]):
        if not re.fullmatch(r"(\*\.)?\w[\w.-]*|[\da-f]*:[\da-f]*:[\da-f:]*", host, re.ASCII):
            raise click.UsageError(f"{host!r} is not one host name, such as *.example.com")
    try:
        proxy = Proxy(options["proxy"], options["no_proxy"]) if options["proxy"] else None
    except ValueError as error:
        raise click.UsageError(f"--proxy: {error}") from None
    return {
        **{key: options[key] for key in ("queues", "slots", "worker_id", "secrets_dir")},
        "credentials": settings.credentials,
        "policy": _policy(options["networks"], options["hosts"], private=options["allow_private"]),
        "tls": _tls(options["ca"], options["client_cert"], options["client_key"]),
        "proxy": proxy,
    }


def _policy(networks: Sequence[str], hosts: Sequence[str], *, private: bool) -> AddressPolicy:
    try:
        allowed = tuple(ipaddress.ip_network(network) for network in networks)
    except ValueError as error:
        raise click.UsageError(f"--allow-network: {error}") from None
    return AddressPolicy(allow_private=private, networks=allowed, hosts=hosts)


def _tls(ca: Path | None, cert: Path | None, key: Path | None) -> ssl.SSLContext:
    try:
        context = client_context(ca)
    except ssl.SSLError as error:
        raise click.UsageError(f"--ca: {ca} has no certificates in PEM format: {error}") from None
    if cert is not None:
        try:
            context.load_cert_chain(cert, key, password="")  # never prompt
        except OSError as error:
            raise click.UsageError(
                f"--client-cert: expected a PEM certificate and its unencrypted key: {error}"
            ) from None
    elif key is not None:
        raise click.UsageError("--client-key needs --client-cert")
    return context


@click.command(short_help="Deliver notifications to chat, e-mail, webhooks and commands.")
@click.option(
    "--secret",
    "secrets",
    multiple=True,
    metavar="[NAMESPACE/]NAME=FILE",
    callback=labels_callback,
    help="Read a signing secret from FILE. With authentication, NAMESPACE is required.  "
    "[repeatable]",
)
@click.option(
    "--allow-commands", is_flag=True, help="Run the commands of subscriptions on this machine."
)
@click.option(
    "--pass-env",
    multiple=True,
    metavar="NAME",
    help="Also pass this variable of the worker to commands; * is a wildcard.  [repeatable]",
)
@worker_options("notifications", "Maximum concurrent deliveries.")
@secrets_dir_option
@destinations_dir_option
@click.option(
    "--dashboard-url",
    default="",
    metavar="URL",
    help="Link to the dashboard at this address.  [default: the leader's `web` address]",
)
@_network_options
@cluster_options
@pass_settings
def notify(settings: Settings, /, **options: Any) -> None:
    """Deliver notifications until Ctrl-C. See `tocsin notification create`.

    A --secret is whsec_ followed by base64, or at least 16 bytes of text. It never leaves this
    process. For redundancy, run two notify workers on different machines: if one fails, the other
    delivers its events.

    \b
    Examples:
      tocsin worker notify --secret ops=/etc/tocsin/ops.secret
      tocsin worker notify --allow-commands --allow-network 10.1.0.0/16
    """
    arguments = _worker_arguments(settings, options)
    start_logging()
    secrets = _secrets(options["secrets"])
    check_target(settings)
    try:
        sender = create_notify_worker(
            settings.target,
            secrets=secrets,
            allow_commands=options["allow_commands"],
            destinations_dir=options["destinations_dir"],
            pass_env=options["pass_env"],
            dashboard_url=options["dashboard_url"],
            **arguments,
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    reap_orphans()
    run_worker(sender)


def _secrets(files: Mapping[str, str]) -> dict[str, str]:
    """Reads each secret from its file, without surrounding whitespace."""
    found: dict[str, str] = {}
    for name, file in files.items():
        try:
            found[name] = Path(file).read_text(encoding="utf-8").strip()
        except (OSError, UnicodeDecodeError) as error:
            raise click.UsageError(f"--secret {name}: cannot read {file}: {error}") from None
    return found
