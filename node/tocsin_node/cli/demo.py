"""`tocsin demo`: the demonstration itself is in `tocsin_node.demo.story`."""

import click

from tocsin.cli._options import Settings, pass_settings
from tocsin_node.demo.story import main


@click.command()
@click.option("--keep", is_flag=True, help="Keep the temporary directory and its logs.")
@click.option("-c", "--config", metavar="FILE", help="Take the node ids from this cluster file.")
@pass_settings
@click.pass_context
def demo(ctx: click.Context, settings: Settings, /, *, keep: bool, config: str | None) -> None:
    """Demonstrate failover on a temporary cluster. Takes about a minute.

    Starts three nodes and two workers, imports a crontab, kills the leader, freezes a worker, and
    checks that no run was lost. Prints each step, then one line of JSON. Exits with 0 only if the
    check passes.

    \b
    Examples:
      tocsin demo
    """
    ctx.exit(main(config or settings.config, keep=keep))
