"""The options that every command takes, before or after its name, and the client they configure."""

import functools
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar, cast
lazy from datetime import timedelta

import click

from tocsin import shards
from tocsin._specs.times import show_local
from tocsin.cli import _startup
from tocsin.cli._values import DURATION
from tocsin.errors import Unavailable
lazy from tocsin._transport.channel import resolve
lazy from tocsin.client import Client

Function = TypeVar("Function", bound=Callable[..., Any])

FORMATS = ("table", "wide", "json", "yaml", "name")
TIMEOUT_S = 10.0


@dataclass
class Settings:
    """The values of the global options. A later option, such as one after the subcommand, wins.

    Attributes:
        endpoints: `host:port,...`; None: not given.
        config: a cluster.yaml; None: not given.
        credentials: path of a credential file; None: not given.
        output: one of FORMATS.
        timeout_s: how long one call may take.
        open_client: makes the client; tests replace it.
    """

    endpoints: str | None = None
    config: Path | None = None
    credentials: str | None = None
    output: str = "table"
    timeout_s: float = TIMEOUT_S
    # Quoted, because a dataclass evaluates its annotations at once, which would load gRPC.
    open_client: "Callable[[Settings], Client] | None" = None  # noqa: UP037

    def client(self) -> Client:
        """The client to use, as a context manager.

        Raises:
            tocsin.ConfigError: the options lead to no cluster.
        """
        if self.open_client is not None:
            return self.open_client(self)
        with _startup.importing():
            from tocsin.client import Client  # noqa: PLC0415 - neither help nor `up` needs gRPC

        client = Client(self.target, timeout=self.timeout_s, credentials=self.credentials)
        client._require_cluster()
        client._use_exact_parents()
        return client

    def at(self, endpoints: str) -> Settings:
        """The same cluster at other addresses, with credentials only if these settings use them."""
        moved = replace(self, config=None, endpoints=endpoints)
        if self.open_client is None:
            file = resolve(self.target, self.credentials).credentials
            moved.credentials = "" if file is None else str(file.path)
        return moved

    @property
    def target(self) -> str | None:
        """The cluster file or endpoints given. None selects the client library's defaults."""
        return str(self.config) if self.config else self.endpoints

    @property
    def cluster_file(self) -> Path:
        """The file that `up` and `node` start from."""
        return self.config or Path("cluster.yaml")


pass_settings = click.make_pass_decorator(Settings, ensure=True)


def global_options(function: Function) -> Function:
    """--config, --endpoints, --credentials, --output, --utc or --local, and --timeout."""
    return config_option(endpoint_option(output_option(zone_option(timeout_option(function)))))


def cluster_options(function: Function) -> Function:
    """`global_options` without --timeout, for commands that define their own."""
    return config_option(endpoint_option(output_option(zone_option(function))))


def config_option(function: Function) -> Function:
    return click.option(
        "-c",
        "--config",
        type=click.Path(path_type=Path, dir_okay=False),
        metavar="FILE",
        help="Cluster file.  [default: ./cluster.yaml]",
        callback=remember_config,
        expose_value=False,
    )(function)


def endpoint_option(function: Function) -> Function:
    """--endpoints and --credentials."""
    function = click.option(
        "--credentials",
        type=click.Path(dir_okay=False),
        metavar="FILE",
        help="Credential file of a secured cluster.  [env: TOCSIN_CREDENTIALS]",
        callback=_remember_credentials,
        expose_value=False,
    )(function)
    return click.option(
        "-e",
        "--endpoints",
        metavar="HOST:PORT,...",
        help="API addresses of some or all nodes.  [env: TOCSIN_ENDPOINTS]",
        callback=_remember_endpoints,
        expose_value=False,
    )(function)


def output_option(function: Function) -> Function:
    return click.option(
        "-o",
        "--output",
        type=click.Choice(FORMATS),
        help="Output format.  [default: table]",
        callback=_remember_output,
        expose_value=False,
    )(function)


def zone_option(function: Function) -> Function:
    return click.option(
        "--utc/--local",
        default=None,
        help="Show times in UTC, or in this machine's zone.  [default: UTC]",
        callback=_remember_zone,
        expose_value=False,
    )(function)


def timeout_option(function: Function) -> Function:
    return click.option(
        "--timeout",
        type=DURATION,
        metavar="DURATION",
        help="Time limit for each call, including retries after a leader change.  [default: 10s]",
        callback=_remember_timeout,
        expose_value=False,
    )(function)


def stale_option(function: Function) -> Function:
    """--stale, for commands that only read."""
    return click.option(
        "--stale",
        is_flag=True,
        help="Read from any node. The data may be out of date, but no quorum is needed.",
    )(function)


def partial_option(function: Function) -> Function:
    """--allow-partial, for lists that can span shards."""

    @functools.wraps(function)
    def command(*args: Any, allow_partial: bool, **kwargs: Any) -> None:
        with shards.allow_partial() if allow_partial else nullcontext(set[int]()) as missing:
            try:
                function(*args, **kwargs)
            except Unavailable as error:
                if error.reason == "SHARD_UNAVAILABLE" and not allow_partial:
                    error.hint = f"{error.hint}; --allow-partial lists what the other shards have"
                raise
        for shard in sorted(missing):
            click.echo(f"partial result: shard {shard} did not answer", err=True)

    text = "Leave out the shards that are unavailable, and name them on stderr."
    return cast("Function", click.option("--allow-partial", is_flag=True, help=text)(command))


def filter_option(noun: str, example: str) -> Callable[[Function], Function]:
    text = f"Only {noun} that match all terms, such as '{example}'."
    return click.option("--filter", "filter_", default="", metavar="TERMS", help=text)


def labels_callback(
    ctx: click.Context, parameter: click.Parameter, values: tuple[str, ...]
) -> Mapping[str, str]:
    """Reads `key=value` given any number of times."""
    pairs = [value.partition("=") for value in values]
    for key, equals, _ in pairs:
        if not equals or not key:
            raise click.BadParameter("expected key=value", ctx=ctx, param=parameter)
    return {key: value for key, _, value in pairs}


def remember_config(ctx: click.Context, parameter: click.Parameter, value: Path | None) -> None:
    """Stores --config in the settings that the command and its parents share."""
    if value is not None:
        settings = ctx.ensure_object(Settings)
        settings.config, settings.endpoints = value, None


def _remember_endpoints(ctx: click.Context, parameter: click.Parameter, value: str | None) -> None:
    if value is not None:
        settings = ctx.ensure_object(Settings)
        settings.config, settings.endpoints = None, value


def _remember_credentials(
    ctx: click.Context, parameter: click.Parameter, value: str | None
) -> None:
    if value is not None:
        ctx.ensure_object(Settings).credentials = value


def _remember_output(ctx: click.Context, parameter: click.Parameter, value: str | None) -> None:
    # The root command runs this first, and so creates the settings that subcommands share.
    settings = ctx.ensure_object(Settings)
    if value is not None:
        settings.output = value


def _remember_zone(ctx: click.Context, parameter: click.Parameter, value: bool | None) -> None:
    # The root command resets the setting, which an earlier invocation may have changed.
    if value is not None or ctx.parent is None:
        show_local(value is False)


def _remember_timeout(
    ctx: click.Context, parameter: click.Parameter, value: timedelta | None
) -> None:
    if value is not None:
        ctx.ensure_object(Settings).timeout_s = value.total_seconds()
