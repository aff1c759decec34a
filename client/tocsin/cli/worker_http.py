"""`tocsin worker http` and `tocsin worker notify`: the workers that make outgoing requests."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from tocsin.cli._files import READABLE_FILE
from tocsin.cli._options import (
    Settings,
    cluster_options,
    labels_callback,
    pass_settings,
)
from tocsin.cli._worker_options import check_target, start_logging, worker_options

if TYPE_CHECKING:
    import ssl

    from tocsin.workers._addresses import AddressPolicy


@click.command("http", short_help="Send the requests of HTTP jobs.")
@worker_options("default", "Maximum concurrent requests.")
@click.option(
    "--allow-network",
    "networks",
    multiple=True,
    metavar="CIDR",
    help="Also allow requests to this network, such as 10.1.0.0/16.  [repeatable; default: "
    "public addresses only]",
)
@click.option(
    "--allow-private", is_flag=True, help="Allow requests to any address, including loopback."
)
@click.option(
    "--ca",
    type=READABLE_FILE,
    metavar="FILE",
    help="Trust the certificates in this PEM file instead of the system's.",
)
@cluster_options
@pass_settings
def http_(
    settings: Settings,
    /,
    *,
    queues: Sequence[str],
    slots: int,
    worker_id: str | None,
    networks: Sequence[str],
    allow_private: bool,
    ca: Path | None,
) -> None:
    """Send the requests of jobs with the handler `http`, until Ctrl-C.

    The payload is a JSON object with url and, optionally, method, headers, body, expected_status,
    retryable_status, timeout_s and redirects_max. Each request has the headers
    Tocsin-Fencing-Token, Idempotency-Key, Tocsin-Run and Tocsin-Attempt. Private addresses are
    blocked by default, because anyone who can create a job chooses the URL.

    \b
    Examples:
      tocsin worker http
      tocsin worker http --allow-network 10.1.0.0/16 --queue web
      tocsin job create ping --every 5m --handler http \\
        --payload '{"url": "https://example.com/ping", "method": "POST"}'
    """
    from tocsin.workers.http import create_http_worker  # noqa: PLC0415 - needs grpc

    policy, tls = _policy(networks, private=allow_private), _trusted(ca)
    start_logging()
    check_target(settings)
    create_http_worker(
        settings.target,
        credentials=settings.credentials,
        queues=queues,
        slots=slots,
        worker_id=worker_id,
        policy=policy,
        tls=tls,
    ).run()


def _policy(networks: Sequence[str], *, private: bool) -> AddressPolicy:
    """The addresses that --allow-network and --allow-private allow."""
    import ipaddress  # noqa: PLC0415 - few commands need it

    from tocsin.workers._addresses import AddressPolicy  # noqa: PLC0415 - as above

    try:
        allowed = tuple(ipaddress.ip_network(network) for network in networks)
    except ValueError as error:
        raise click.UsageError(f"--allow-network: {error}") from None
    return AddressPolicy(allow_private=private, networks=allowed)


def _trusted(ca: Path | None) -> ssl.SSLContext:
    """What https connections trust."""
    import ssl  # noqa: PLC0415 - few commands need it

    try:
        return ssl.create_default_context(cafile=ca)
    except ssl.SSLError as error:
        raise click.UsageError(f"--ca: {ca} has no certificates in PEM format: {error}") from None


@click.command(short_help="Deliver notifications to webhooks and commands.")
@click.option(
    "--secret",
    "secrets",
    multiple=True,
    metavar="NAME=FILE",
    callback=labels_callback,
    help="Read the signing secret NAME from FILE.  [repeatable]",
)
@click.option(
    "--allow-commands", is_flag=True, help="Run the commands of subscriptions on this machine."
)
@worker_options("notifications", "Maximum concurrent deliveries.")
@click.option(
    "--allow-network",
    "networks",
    multiple=True,
    metavar="CIDR",
    help="Also allow requests to this network, such as 10.1.0.0/16.  [repeatable; default: "
    "public addresses only]",
)
@click.option(
    "--allow-private", is_flag=True, help="Allow requests to any address, including loopback."
)
@click.option(
    "--ca",
    type=READABLE_FILE,
    metavar="FILE",
    help="Trust the certificates in this PEM file instead of the system's.",
)
@cluster_options
@pass_settings
def notify(settings: Settings, /, **options: Any) -> None:
    """Deliver notifications until Ctrl-C. See `tocsin notification create`.

    A secret is at least 16 bytes of text, or whsec_ followed by base64. It never leaves this
    process. For redundancy, run two notify workers on different machines: if one fails, the other
    delivers its events.

    \b
    Examples:
      tocsin worker notify --secret ops=/etc/tocsin/ops.secret
      tocsin worker notify --allow-commands --allow-network 10.1.0.0/16
    """
    from tocsin.workers.notify import create_notify_worker  # noqa: PLC0415 - needs grpc

    policy = _policy(options["networks"], private=options["allow_private"])
    start_logging()
    secrets = _secrets(options["secrets"])
    check_target(settings)
    try:
        sender = create_notify_worker(
            settings.target,
            credentials=settings.credentials,
            queues=options["queues"],
            slots=options["slots"],
            worker_id=options["worker_id"],
            secrets=secrets,
            allow_commands=options["allow_commands"],
            policy=policy,
            tls=_trusted(options["ca"]),
        )
    except ValueError as error:
        raise click.UsageError(f"--secret: {error}") from None
    sender.run()


def _secrets(files: Mapping[str, str]) -> dict[str, str]:
    """By name, what stands in the files, without the end of the line."""
    found: dict[str, str] = {}
    for name, file in files.items():
        try:
            found[name] = Path(file).read_text(encoding="utf-8").strip()
        except (OSError, UnicodeDecodeError) as error:
            raise click.UsageError(f"--secret {name}: cannot read {file}: {error}") from None
    return found
