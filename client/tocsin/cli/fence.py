"""`tocsin fence`: reads and advances the highest fencing token of a resource."""

from datetime import timedelta

import click

from tocsin._specs.times import shown_instant
from tocsin.cli import _output
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, pass_settings, stale_option
from tocsin.cli._values import DURATION
from tocsin.types import Fence


@click.group()
@global_options
def fence() -> None:
    """Guard external resources that cannot check fencing tokens themselves.

    A fence narrows the window in which a stale attempt can write, but cannot close it: the caller
    may freeze between the check and its write. If the resource can reject a lower token as part of
    the write, use that instead.

    \b
    Examples:
      tocsin fence advance s3/reports --run "$TOCSIN_RUN" --token "$TOCSIN_FENCING_TOKEN"
      tocsin fence get s3/reports
    """


@fence.command(short_help="Show the highest token of a resource.")
@click.argument("resource")
@stale_option
@global_options
@pass_settings
def get(settings: Settings, /, *, resource: str, stale: bool) -> None:
    """Show the highest token recorded for RESOURCE, or 0 if there is none.

    \b
    Examples:
      tocsin fence get s3/reports
    """
    with settings.client() as client:
        _show(settings, client.get_fence(resource, stale_ok=stale))


@fence.command(short_help="Record a token, or fail if it is stale.")
@click.argument("resource")
@click.option("--run", required=True, metavar="NAME", help="Name of the current run.")
@click.option("--token", required=True, type=Whole(1), help="Fencing token of the current attempt.")
@click.option(
    "--ttl", type=DURATION, metavar="DURATION", help="How long to keep the token.  [default: 30d]"
)
@global_options
@pass_settings
def advance(
    settings: Settings, /, *, resource: str, run: str, token: int, ttl: timedelta | None
) -> None:
    """Advance the fence of RESOURCE to a run's token. Call this just before writing.

    Exits with 4 if the run's lease has ended or a higher token is already recorded. In that case,
    do not write.

    \b
    Examples:
      tocsin fence advance s3/reports --run "$TOCSIN_RUN" --token "$TOCSIN_FENCING_TOKEN"
    """
    with settings.client() as client:
        _show(settings, client.advance_fence(resource, run=run, token=token, ttl=ttl))


def _show(settings: Settings, found: Fence) -> None:
    _output.show_object(
        settings, lambda: as_json(found), name=str(found.highest_token), text=lambda: _print(found)
    )


def _print(found: Fence) -> None:
    if not found.highest_token:
        click.echo(_output.safe(f"{found.resource}: no token recorded"))
        return
    until = f", kept until {shown_instant(found.end_time)}" if found.end_time else ""
    click.echo(_output.safe(f"{found.resource}: token {found.highest_token} of {found.run}{until}"))
