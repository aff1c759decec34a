"""`tocsin cluster upgrade`: ends the trial of a new release."""

import click

from tocsin.cli import _output, _plan
from tocsin.cli._options import Settings, global_options, pass_settings

NEWEST_SCHEMA = 14  # of this release's nodes, which may not be installed


@click.group()
@global_options
def upgrade() -> None:
    """Finalize an upgrade whose schema is pinned.

    While a node runs with TOCSIN_HOLD_SCHEMA, the cluster keeps its log format, and can go back to
    the previous release. tocsin doctor shows the pin.

    \b
    Examples:
      tocsin cluster upgrade finalize
    """


@upgrade.command(short_help="Switch to the new schema permanently.")
@_plan.yes_option
@global_options
@pass_settings
def finalize(settings: Settings, /, *, yes: bool) -> None:
    """Switch every shard to the newest schema, without a restart. This cannot be undone.

    Every member must be running the new release. The command asks first; without a terminal it
    needs --yes. Repeating it is safe.

    \b
    Examples:
      tocsin cluster upgrade finalize
    """
    _plan.review(
        ["switch to the newest schema permanently"],
        yes=yes,
        warnings=["afterwards, only a backup from before this command opens in the old release"],
        required=True,
    )
    with settings.client() as client:
        schema = client.finalize_upgrade()
    if schema < NEWEST_SCHEMA:
        _output.note(
            f"warning: the leader runs an older release, which has no schema {NEWEST_SCHEMA}; "
            "to switch to that, upgrade every node and repeat this command"
        )
    _output.show_object(
        settings,
        lambda: {"schema": schema},
        name=str(schema),
        text=lambda: click.echo(f"the cluster uses schema {schema}"),
    )
