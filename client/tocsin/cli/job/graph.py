"""`tocsin job graph`: a job's upstream and downstream jobs, and their state."""

from datetime import datetime

import click

from tocsin._display import covering
from tocsin._specs.relative_times import RelativeTime, parse_time
from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, pass_settings, stale_option
from tocsin.cli._values import Parsed
from tocsin.cli.job.audit import recent_time
from tocsin.graph import GraphNode, JobGraph

_WORDS = {"leased": "running", "retry_wait": "retrying"}


@click.command()
@click.argument("name", metavar="JOB", shell_complete=_complete.jobs)
@click.argument("time", type=Parsed("time", parse_time), required=False)
@click.option(
    "--limit",
    type=Whole(1, 500),
    default=100,
    show_default=True,
    help="Show at most this many of the nearest jobs.",
)
@stale_option
@global_options
@pass_settings
def graph(
    settings: Settings,
    /,
    *,
    name: str,
    time: datetime | RelativeTime | None,
    limit: int,
    stale: bool,
) -> None:
    """Show the jobs linked to JOB by `needs` and `after`, and their state for one scheduled time.

    That time is JOB's newest up to TIME, which is written as for `job explain` and defaults to now.
    Each other job shows the times that match it, and is indented below its upstream jobs.

    \b
    Examples:
      tocsin job graph report
      tocsin job graph report 2027-03-02T00:00 -o json
    """
    with settings.client() as client:
        if isinstance(time, RelativeTime):
            time = recent_time(client, name, time, stale=stale)
        found = client.job_graph(name, time, max_jobs=limit, stale_ok=stale)
    if settings.output == "name":
        for node in found.nodes:
            click.echo(_output.safe(node.job))
    else:
        _output.show_object(settings, lambda: as_json(found), name="", text=lambda: _print(found))


def _print(found: JobGraph) -> None:
    when = f"at {shown_instant(found.time)}" if found.time else "has no schedule; newest runs"
    click.echo(_output.safe(f"{found.job} {when}"))
    rows = [
        ["  " * min(node.level, 10) + node.job, _state(node), _times(node), _upstream(node)]
        for node in found.nodes
    ]
    _output.table(["JOB", "STATE", "TIMES", "UPSTREAM"], rows, spare=["TIMES"])
    if notes := [note for node in found.nodes for note in _notes(node)]:
        click.echo("\n" + "\n".join(map(_output.safe, notes)))


def _state(node: GraphNode) -> str:
    word = "blocked" if node.blocked else _WORDS.get(node.state, node.state).replace("_", " ")
    notes = [f"{node.succeeded_count} of {node.count} done"] if node.count > 1 else []
    if node.merged_run_count:
        notes.append(covering(node.merged_run_count, node.merged_time_count))
    return f"{word} ({'; '.join(notes)})" if notes else word


def _times(node: GraphNode) -> str:
    ends = dict.fromkeys(filter(None, (node.from_time, node.to_time)))
    return " to ".join(map(shown_instant, ends)) or "-"


def _upstream(node: GraphNode) -> str:
    """Jobs of the same namespace are written as in a job file."""
    prefix = node.job.partition("/")[0] + "/"
    lists = [
        f"{kind} {', '.join(name.removeprefix(prefix) for name in names)}"
        for kind, names in (("needs", node.needs), ("after", node.after))
        if names
    ]
    return "; ".join(lists) or "-"


def _notes(node: GraphNode) -> list[str]:
    notes = []
    if node.reason or (node.run and node.state in ("failed", "cancelled")):
        notes.append(f"{node.run}: {node.reason or node.state}")
    elif node.blocked_by:
        notes.append(f"{node.job}: blocked by {node.blocked_by}")
    if node.truncated:
        notes.append(f"{node.job}: only its first {node.count} times were examined")
    if node.omitted_count:
        notes.append(f"{node.job}: {node.omitted_count} more linked jobs are not shown")
    return notes
