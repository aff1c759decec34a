"""`tocsin config`: validate and print the cluster configuration."""

from pathlib import Path

import click
from click.core import ParameterSource

from tocsin.cli import _output
from tocsin.cli._bridge import checked_config
from tocsin.cli._options import (
    Settings,
    config_option,
    output_option,
    pass_settings,
    remember_config,
)


def _take_file(ctx: click.Context, parameter: click.Parameter, value: Path | None) -> None:
    if value is not None and ctx.get_parameter_source("config") is ParameterSource.COMMANDLINE:
        raise click.UsageError(f"give either {value} or -c, not both", ctx)
    remember_config(ctx, parameter, value)


_FILE = click.argument(
    "file",
    type=click.Path(path_type=Path, dir_okay=False),
    required=False,
    callback=_take_file,
    expose_value=False,
)


@click.group()
def config() -> None:
    """Validate and print the cluster configuration.

    \b
    Examples:
      tocsin config validate cluster.yaml
      tocsin config show
    """


@config.command(short_help="Report all errors in a cluster file.")
@_FILE
@config_option
@pass_settings
def validate(settings: Settings) -> None:
    """Validate a cluster file and its TOCSIN_ environment overrides, without contacting a cluster.

    Reads FILE, the file given with -c, or ./cluster.yaml. Reports every error with its location.
    Exits with 0 if the configuration is valid.

    \b
    Examples:
      tocsin config validate
      tocsin config validate /etc/tocsin/cluster.yaml
    """
    found = checked_config(settings.cluster_file)
    nodes = ", ".join(found.node_ids)
    _output.note(f"{settings.cluster_file} is valid: cluster {found.cluster_id}, nodes {nodes}")


@config.command(short_help="Print the effective configuration.")
@_FILE
@config_option
@output_option
@pass_settings
def show(settings: Settings) -> None:
    """Print the effective configuration as a cluster file, including defaults and overrides.

    \b
    Examples:
      tocsin config show
      TOCSIN_RAFT__PROFILE=wan tocsin config show -o json | jq .raft
    """
    found = checked_config(settings.cluster_file)
    if settings.output in ("table", "wide"):
        settings.output = "yaml"
    _output.show_object(settings, found.as_file, name=found.cluster_id, text=lambda: None)
