"""`tocsin queue` and `tocsin namespace`: limits and pauses.

Both groups have the same commands, which `_add_commands` builds for each.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any, cast

import click

from tocsin._deploy.undo import resume_warnings
from tocsin._display import with_later
from tocsin._input.rates import parse_rate
from tocsin._specs.times import shown_duration
from tocsin.cli import _complete, _output, _usage
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import (
    Settings,
    filter_option,
    global_options,
    partial_option,
    pass_settings,
    stale_option,
)
from tocsin.cli._output import Column
from tocsin.cli._values import ParamType, check_silent, shown_pause, silent_option, until_option
from tocsin.types import Queue, QueueKind, RateLimit
lazy from tocsin.client import Client


class RateParam(ParamType):
    """`10/s`, `100/1m` or `1/5m`: runs per interval."""

    name = "rate"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> RateLimit | str:
        if value == "none" or isinstance(value, RateLimit):
            return cast("RateLimit | str", value)
        try:
            runs, interval_ms = parse_rate(str(value))
            return RateLimit(runs, timedelta(milliseconds=float(interval_ms)))
        except ValueError, OverflowError:
            self.fail(f"{value!r}: write RUNS/INTERVAL such as 10/s or 100/1m, or none", param, ctx)


@click.group()
@global_options
def queue() -> None:
    """Inspect, limit and pause queues.

    A queue exists as soon as a job uses it. Its limits apply to all its runs and stay exact across
    leader changes. Limits delay runs; they do not drop them.

    \b
    Examples:
      tocsin queue list
      tocsin queue demand
      tocsin queue set billing --max-concurrent 20 --rate 100/1m --burst 10
      tocsin queue pause billing --note 'database maintenance, ask ops'
    """


@click.group()
@global_options
def namespace() -> None:
    """Inspect, limit and pause namespaces.

    A namespace's limits apply to the runs of all its jobs, in every queue. At equal priority,
    namespaces take turns regardless of their backlog.

    An operator can pause its own namespace. That is the team's pause, which is independent of an
    admin's: runs start only when both have ended.

    \b
    Examples:
      tocsin namespace list
      tocsin namespace usage
      tocsin namespace set team-a --max-concurrent 50
      tocsin namespace pause team-a --note 'migration'
    """


def _add_commands(group: click.Group, kind: QueueKind) -> None:
    noun = kind.lower()
    names_of = _complete.queues if kind is QueueKind.QUEUE else _complete.limited_namespaces
    name_type = str if kind is QueueKind.QUEUE else _namespace_name

    @group.command("list", short_help=f"List {noun}s.")
    @filter_option("those", "paused=true limited=true")
    @stale_option
    @partial_option
    @global_options
    @pass_settings
    def list_(settings: Settings, /, *, filter_: str, stale: bool) -> None:
        with settings.client() as client:
            found = list(client.list_queues(kind, filter_, stale_ok=stale))
        later = Column[Queue]("LATER", lambda queue: str(queue.deferred_run_count), right=True)
        _output.show_list(
            settings,
            found,
            [
                Column(noun.upper(), lambda queue: queue.name),
                Column("STATE", _shown_state),
                Column("LEASED", _shown_held, right=True),
                Column("WAITING", lambda queue: str(queue.waiting_run_count), right=True),
                *([later] if any(queue.deferred_run_count for queue in found) else []),
                Column("RATE", lambda queue: _shown_rate(queue.rate_limit)),
                *(
                    [Column[Queue]("WORKERS", lambda queue: str(queue.worker_count), right=True)]
                    if kind is QueueKind.QUEUE
                    else []
                ),
            ],
            to_json=as_json,
            name=lambda queue: queue.name,
            empty=f"no {noun}s",
        )

    _describe(
        list_,
        f"List the {noun}s that have limits, are paused, or have jobs.",
        f"tocsin {noun} list",
        f"tocsin {noun} list --filter paused=true",
    )

    @group.command(short_help=f"Show a {noun}.")
    @click.argument("name", type=name_type, shell_complete=names_of)
    @stale_option
    @global_options
    @pass_settings
    def get(settings: Settings, /, *, name: str, stale: bool) -> None:
        with settings.client() as client:
            found = client.get_queue(name, kind, stale_ok=stale)
            _note_if_unused(client, found)
        _show(settings, found)

    _describe(
        get,
        f"Show a {noun}'s limits and its numbers of pending and leased runs.",
        f"tocsin {noun} get NAME",
        f"tocsin {noun} get NAME -o yaml",
    )

    @group.command("set", short_help=f"Set the limits of a {noun}.")
    @click.argument("name", type=name_type, shell_complete=names_of)
    @click.option(
        "--max-concurrent",
        type=Whole(0, 1_000_000),
        metavar="N",
        help="Maximum concurrent runs; 0 for no limit.  [default: unchanged]",
    )
    @click.option(
        "--rate",
        type=RateParam(),
        metavar="RUNS/INTERVAL",
        help="Maximum dispatch rate, such as 10/s or 100/1m, or none.  [default: unchanged]",
    )
    @click.option(
        "--burst",
        type=Whole(1, 1_000_000),
        metavar="N",
        help="Runs that can start at once after an idle period.  [default: 1 with --rate, "
        "otherwise unchanged]",
    )
    @click.option("--dry-run", is_flag=True, help="Validate without storing anything.")
    @global_options
    @pass_settings
    def set_(
        settings: Settings,
        /,
        *,
        name: str,
        max_concurrent: int | None,
        rate: RateLimit | str | None,
        burst: int | None,
        dry_run: bool,
    ) -> None:
        if max_concurrent is None and rate is None and burst is None:
            raise click.UsageError("nothing to set: give --max-concurrent, --rate or --burst")
        with settings.client() as client:
            before = client.get_queue(name, kind)
            wanted = Queue(
                name=name,
                kind=kind,
                max_concurrent_runs=(
                    before.max_concurrent_runs if max_concurrent is None else max_concurrent
                ),
                rate_limit=_rate(before.rate_limit, rate, burst),
                # The etag keeps concurrent changes from overwriting each other.
                etag=before.etag,
            )
            stored = client.set_queue(wanted, validate_only=dry_run)
        _show(settings, stored)

    _describe(
        set_,
        f"Set the limits of a {noun}. Omitted limits are unchanged, and leased runs continue.",
        f"tocsin {noun} set NAME --max-concurrent 20",
        f"tocsin {noun} set NAME --rate 100/1m --burst 10",
        f"tocsin {noun} set NAME --rate none --max-concurrent 0",
    )

    @group.command(short_help=f"Stop dispatching a {noun}'s runs.")
    @click.argument("name", type=name_type, shell_complete=names_of)
    @click.option("--note", default="", help="Reason for the pause, shown with pending runs.")
    @until_option
    @silent_option
    @global_options
    @pass_settings
    def pause(
        settings: Settings,
        /,
        *,
        name: str,
        note: str,
        until: datetime | None,
        silent: bool,
        team: bool = False,
    ) -> None:
        check_silent(silent=silent, until=until)
        with settings.client() as client:
            found = client.pause_queue(name, note, kind, until=until, silent=silent, team=team)
            _note_if_unused(client, found)
            _show(settings, found)

    _describe(
        pause,
        f"Stop dispatching a {noun}'s runs. Leased runs continue, and jobs still create runs.",
        f"tocsin {noun} pause NAME --until 14:00 --note 'maintenance, ask ops'",
    )

    @group.command(short_help=f"Resume a paused {noun}.")
    @click.argument("name", type=name_type, shell_complete=names_of)
    @global_options
    @pass_settings
    def resume(
        settings: Settings, /, *, name: str, team: bool = False, force: bool = False
    ) -> None:
        with settings.client() as client:
            warnings = resume_warnings(client, name, kind)
            found = client.resume_queue(name, kind, team=team, force=force)
        _show(settings, found)
        for warning in warnings:
            _output.note(f"warning: {warning}")
        if found.admin_pause:
            _output.note(f"warning: {name} stays paused until the admin's pause ends")
        elif found.team_pause:
            _output.note(f"warning: {name} stays paused by its team; add --team to end that pause")

    for command in (pause, resume) if kind is QueueKind.NAMESPACE else ():
        text = "Act on the team's pause, not the admin's. Implied unless you are an admin."
        command.params.insert(1, click.Option(["--team"], is_flag=True, help=text))
    if kind is QueueKind.NAMESPACE:
        text = "Keep the runs and times of replaced definitions, instead of running job reconcile."
        resume.params.insert(2, click.Option(["--force"], is_flag=True, help=text))

    _describe(
        resume,
        f"Resume a paused {noun}. Pending runs are dispatched in order, within the limits.",
        f"tocsin {noun} resume NAME",
    )

    @group.command(short_help=f"Remove the limits of {noun}s.")
    @click.argument(
        "names", nargs=-1, required=True, metavar="NAME...", type=name_type, shell_complete=names_of
    )
    @global_options
    @pass_settings
    def delete(settings: Settings, /, *, names: Sequence[str]) -> None:
        with settings.client() as client:
            for name in names:
                client.delete_queue(name, kind)
                _output.note(f"deleted the limits of {noun} {name}")

    _describe(
        delete,
        f"Remove the limits of {noun}s and unpause them. Their jobs and runs are kept.",
        f"tocsin {noun} delete NAME",
    )


def _namespace_name(text: str) -> str:
    """Also accepts `NAME/`, as the commands for jobs and runs write a namespace."""
    return text.removesuffix("/") or text


def _describe(command: click.Command, text: str, *examples: str) -> None:
    """Sets a command's help. A docstring cannot vary with the group's noun."""
    lines = "\n".join(f"  {example}" for example in examples)
    command.help = f"{text}\n\n\b\nExamples:\n{lines}"


def _rate(
    before: RateLimit | None, rate: RateLimit | str | None, burst: int | None
) -> RateLimit | None:
    if isinstance(rate, RateLimit):
        return RateLimit(rate.runs, rate.interval, burst or 0)
    if rate is not None:
        if burst is not None:
            raise click.UsageError("--burst needs a rate")
        return None
    if burst is None:
        return before
    if before is None:
        raise click.UsageError("--burst needs a --rate")
    return RateLimit(before.runs, before.interval, burst)


def _note_if_unused(client: Client, found: Queue) -> None:
    """Notes that no job or worker uses the name, which may be a typo."""
    if found.worker_count or found.waiting_run_count or found.held_run_count:
        return
    of_queue = found.kind is QueueKind.QUEUE
    jobs = client.list_jobs(*(("", f"queue={found.name}") if of_queue else (found.name,)))
    if next(iter(jobs), None) is None:
        nobody = "no jobs or workers" if of_queue else "no jobs"
        _output.note(f"note: {nobody} in {found.kind.value.lower()} {found.name}")


def _show(settings: Settings, found: Queue) -> None:
    _output.show_object(
        settings, lambda: as_json(found), name=found.name, text=lambda: _print(found)
    )


def _print(found: Queue) -> None:
    noun = found.kind.lower()
    _output.fields(
        [
            (noun, found.name),
            ("state", _shown_state(found)),
            ("leased", _shown_held(found)),
            ("waiting", with_later(found.waiting_run_count, found.deferred_run_count)),
            ("rate", _shown_rate(found.rate_limit)),
            *([("workers", str(found.worker_count))] if found.kind is QueueKind.QUEUE else []),
            ("etag", str(found.etag) if found.etag else "-"),
        ]
    )


def _shown_state(found: Queue) -> str:
    if not found.paused:
        return "open"
    if found.team_pause:
        pauses = {"an admin": found.admin_pause, "its team": found.team_pause}
        return "; ".join(
            f"{shown_pause(each)} (by {who})" + (f": {each.note}" if each.note else "")
            for who, each in pauses.items()
            if each
        )
    return shown_pause(found) + (f": {found.pause_note}" if found.pause_note else "")


def _shown_held(found: Queue) -> str:
    most = f" of {found.max_concurrent_runs}" if found.max_concurrent_runs else ""
    return f"{found.held_run_count}{most}"


def _shown_rate(rate: RateLimit | None) -> str:
    if rate is None:
        return "-"
    return (
        f"{rate.runs}/{shown_duration(rate.interval or timedelta(seconds=1))}, burst {rate.burst}"
    )


_add_commands(queue, QueueKind.QUEUE)
_add_commands(namespace, QueueKind.NAMESPACE)
queue.add_command(_usage.demand)
namespace.add_command(_usage.usage)
