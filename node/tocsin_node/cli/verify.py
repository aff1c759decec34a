"""`tocsin verify`: the drill itself is in `tocsin_node.verify`."""

import secrets
from typing import Any

import click

from tocsin.cli._numbers import Whole
from tocsin_node.verify.runner import Options, main
from tocsin_node.verify.scenarios import SCENARIOS


@click.command()
@click.option(
    "--scenario", "scenarios", metavar="NAME", multiple=True, help="Scenario to run.  [repeatable]"
)
@click.option(
    "--all", "everything", is_flag=True, help="Run every scenario; takes about 25 minutes."
)
@click.option("--list", "listing", is_flag=True, help="List the scenarios and exit.")
@click.option("--seed", type=int, help="Seed to replay.  [default: random]")
@click.option("--seeds", type=Whole(1), default=1, help="Number of seeds per scenario.")
@click.option(
    "--at-once", type=Whole(1), default=1, help="Scenarios to run in parallel; each needs a core."
)
@click.option("--minutes", type=float, help="Keep running with new seeds for this many minutes.")
@click.option("--live", metavar="ADDRESS", help="Test the running cluster at this address.")
@click.option("--namespace", help="New namespace for the jobs that --live creates.")
@click.option("--json", "json_file", metavar="FILE", help="Write all results to this JSON file.")
@click.option("--html", "html_file", metavar="FILE", help="Write an HTML report with charts.")
@click.option("--keep", is_flag=True, help="Keep the temporary directories, with data and logs.")
@click.pass_context
def verify(ctx: click.Context, /, **flags: Any) -> None:
    """Inject faults into temporary local clusters and check Tocsin's guarantees.

    Starts real nodes and workers, then kills, freezes and partitions them under load. Checks the
    responses that clients received, what handlers did, and which writes their target accepted.
    Prints a table and one line of JSON. Exits with 0 only if every check passes.

    With --live ADDRESS (a node, a list of nodes, or a cluster.yaml), no node is started or
    disturbed. The command creates canary jobs in a separate namespace, runs them on its own
    workers, and kills and freezes only those workers. It deletes the jobs when it exits, even after
    Ctrl-C. It runs for --minutes, one by default.

    \b
    Examples:
      tocsin verify                                  four scenarios, about five minutes
      tocsin verify --scenario leader-churn --seed 7
      tocsin verify --all --html report.html
      tocsin verify --scenario leader-kills --scenario flood --minutes 30
      tocsin verify --live 127.0.0.1:7102 --minutes 5
    """
    given = {name: value for name, value in flags.items() if value is not None}
    options = Options(**{"seed": secrets.randbelow(10**6), **given})
    if options.live and (
        options.scenarios or options.everything or options.seeds > 1 or options.at_once > 1
    ):
        raise click.UsageError("--live cannot be used with --scenario, --all, --seeds or --at-once")
    if options.minutes and options.seeds > 1:
        raise click.UsageError("--minutes cannot be used with --seeds")
    if options.namespace and not options.live:
        raise click.UsageError("--namespace needs --live")
    for name in options.scenarios:
        if name not in SCENARIOS:
            known = ", ".join(sorted(SCENARIOS))
            raise click.UsageError(f"unknown scenario {name}; choose from {known}")
    ctx.exit(main(options))
