"""`tocsin shard`: adds and removes shards, and moves namespaces between them."""

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence

import click

from tocsin._transport.addresses import split_address
from tocsin.cli import _complete, _last_attempts, _output, _plan
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._output import Column
from tocsin.errors import FailedPrecondition, NotAllowed, NotFound
from tocsin.shards import Move, MoveState, Shard, ShardState, allow_partial
lazy from tocsin.client import Client

SHARDS_MAX = 32
NAMES_SHOWN_MAX = 5
DEGRADED = 8

_SHARD_ID = Whole(0, 2**31 - 1)
_TOKENS_WARNING = (
    "fencing tokens can be compared only within a shard: keep namespaces that write to the same "
    "fenced target together"
)
_NO_BETTER_PLAN = (
    "nothing to move: the load is nearly even, or no namespace that can move would make it more so"
)

_force_option = click.option(
    "--force", is_flag=True, help="End the attempts that would otherwise delay a move."
)
_older_workers_option = click.option(
    "--allow-older-workers",
    is_flag=True,
    help="Also move namespaces whose queues had workers that serve only shard 0, "
    "such as JavaScript workers.",
)
_dry_run_option = click.option("--dry-run", is_flag=True, help="Only print the plan.")


@click.group()
@global_options
def shard() -> None:
    """Divide the namespaces among several Raft groups on the same nodes.

    Most clusters need only shard 0, the home shard.

    \b
    Examples:
      tocsin shard add --count 3
      tocsin shard balance --dry-run
      tocsin shard move billing --to 2
    """


@shard.command("list", short_help="List the shards with their leaders and load.")
@global_options
@pass_settings
@click.pass_context
def list_(ctx: click.Context, settings: Settings) -> None:
    """List the shards. LOAD is the share of one core that the leader uses.

    Exits 8 if a shard does not answer.

    \b
    Examples:
      tocsin shard list
    """
    with settings.client() as client:
        shards = client.list_shards()
    _show_shards(settings, shards)
    if any(each.error for each in shards):
        ctx.exit(DEGRADED)


@shard.command(short_help="Show which shards own some namespaces.")
@click.argument("namespaces", metavar="NAMESPACE...", nargs=-1, required=True)
@global_options
@pass_settings
def find(settings: Settings, namespaces: Sequence[str]) -> None:
    """Show which shards own some namespaces.

    \b
    Examples:
      tocsin shard find billing reports
    """
    with settings.client() as client:
        owners = _owners(client, namespaces)
    columns: list[Column[str]] = [
        Column("NAMESPACE", str),
        Column("SHARD", lambda name: str(owners[name])),
    ]
    _output.show_list(
        settings,
        list(owners),
        columns,
        to_json=lambda name: {"namespace": name, "shard": owners[name]},
        name=lambda name: str(owners[name]),
        empty="",
    )


@shard.command(short_help="Add shards, and print their ports.")
@click.option("--count", type=Whole(1, SHARDS_MAX - 1), default=1, help="How many shards to add.")
@click.option(
    "--port-offset",
    type=Whole(1, 65_535),
    help="Add this to each node's raft, api and http port. Default: ten times the shard's ID.",
)
@global_options
@pass_settings
def add(settings: Settings, /, *, count: int, port_offset: int | None) -> None:
    """Add shards. Each node starts one more process for each.

    New namespaces go to the least loaded shard; tocsin shard balance moves existing ones. If the
    command is interrupted, repeating it finishes the shard that was being added.

    \b
    Examples:
      tocsin shard add
      tocsin shard add --port-offset 500
    """
    if port_offset and count > 1:
        raise click.UsageError("--port-offset applies to one shard: leave out --count")
    with settings.client() as client:
        for _ in range(count):
            added = client.add_shard(port_offset=port_offset or 0)
            if added.state is not ShardState.ACTIVE:
                raise FailedPrecondition(
                    f"shard {added.id} has not started: {added.error or 'it has no leader'}",
                    hint=f"open {_ports(added)} between the nodes and repeat the command, or run "
                    f"tocsin shard remove {added.id}",
                )
            _output.note(f"added shard {added.id} on {_ports(added)}")
        _output.note(
            "add the api ports to firewalls and load balancers, and the http ports to Prometheus; "
            "tocsin credentials refresh adds them to credential files"
        )
        _show_shards(settings, client.list_shards())


@shard.command(short_help="Remove an empty shard.")
@click.argument("shard_id", metavar="ID", type=_SHARD_ID)
@global_options
@pass_settings
def remove(settings: Settings, shard_id: int) -> None:
    """Remove a shard that owns no namespace. Empty it with tocsin shard balance --empty ID.

    \b
    Examples:
      tocsin shard remove 2
    """
    with settings.client() as client:
        client.remove_shard(shard_id)
        _output.note(f"removed shard {shard_id}")
        _show_shards(settings, client.list_shards())


@shard.command(short_help="Move namespaces to another shard.")
@click.argument(
    "namespaces",
    metavar="NAMESPACE...",
    nargs=-1,
    required=True,
    shell_complete=_complete.namespaces,
)
@click.option("--to", "target", required=True, type=_SHARD_ID, metavar="ID", help="The new shard.")
@_force_option
@_older_workers_option
@_dry_run_option
@_plan.yes_option
@global_options
@pass_settings
def move(
    settings: Settings,
    /,
    *,
    namespaces: Sequence[str],
    target: int,
    force: bool,
    allow_older_workers: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Move namespaces, and those tied to them, while their jobs keep their schedules.

    A move waits up to 10 minutes for long attempts to end, and then delays new runs for a few
    seconds. The cluster continues it if this command is interrupted. Exits 4 if it is aborted.

    \b
    Examples:
      tocsin shard move billing --to 2
      tocsin shard move billing reports --to 1 --dry-run
    """
    with settings.client() as client:
        by_source: dict[int, list[str]] = {}
        for name, source in _owners(client, namespaces).items():
            by_source.setdefault(source, []).append(name)
        plan = [
            client.move_namespaces(
                names, to=target, allow_older_workers=allow_older_workers, validate_only=True
            )
            for names in by_source.values()
        ]
        plan = [each for each in plan if each.state is not MoveState.DONE]
        if dry_run:
            _preview(client, plan, force=force)
        else:
            plan = _make(client, plan, force=force, older_workers=allow_older_workers, yes=yes)
    _show_moves(settings, plan, empty=f"already on shard {target}")


@shard.command(short_help="Move namespaces until the shards have a similar load.")
@click.option(
    "--empty",
    "empty_shards",
    multiple=True,
    type=_SHARD_ID,
    metavar="ID",
    help="Move everything away from this shard. Can be repeated.",
)
@_force_option
@_older_workers_option
@_dry_run_option
@_plan.yes_option
@global_options
@pass_settings
def balance(
    settings: Settings,
    /,
    *,
    empty_shards: Sequence[int],
    force: bool,
    allow_older_workers: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Plan moves from the job counts and the forecast, and make them one after another.

    \b
    Examples:
      tocsin shard balance --dry-run
      tocsin shard balance --empty 2 --yes
    """
    with settings.client() as client, contextlib.nullcontext() if dry_run else _needing_admin():
        plan = client.plan_balance(
            empty_shards=empty_shards, allow_older_workers=allow_older_workers
        )
        if dry_run:
            _preview(client, plan, force=force)
        else:
            plan = _make(client, plan, force=force, older_workers=allow_older_workers, yes=yes)
    _show_moves(settings, plan, empty="nothing to move" if empty_shards else _NO_BETTER_PLAN)


@shard.command(short_help="List recent moves.")
@global_options
@pass_settings
def moves(settings: Settings) -> None:
    """List recent moves, newest first.

    \b
    Examples:
      tocsin shard moves
    """
    with settings.client() as client:
        _show_moves(settings, client.list_moves(), empty="no moves")


@shard.command(short_help="Give up the running move.")
@global_options
@pass_settings
def abort(settings: Settings) -> None:
    """Give up the running move. It completes anyway if its source has released the namespaces.

    \b
    Examples:
      tocsin shard abort
    """
    with settings.client() as client, _needing_admin():
        recent = client.list_moves()
        running = [each for each in recent if each.state is MoveState.RUNNING]
        ended = [client.wait_for_move(client.abort_move(each.id)) for each in running]
    _show_moves(settings, ended, empty="no move is running")
    for last in ended or recent[:1]:
        if last.state is MoveState.DONE:
            names = " ".join(last.namespaces) if len(last.namespaces) <= NAMES_SHOWN_MAX else "..."
            _output.note(
                f"move {last.id} is done, so {_some(last.namespaces)} moved to shard {last.target}"
                f"; to undo it, run tocsin shard move {names} --to {last.source}"
            )


@contextlib.contextmanager
def _needing_admin() -> Iterator[None]:
    """Names the role that a command needs, if its first call is a read that needs a lesser one."""
    try:
        yield
    except NotAllowed as error:
        if error.metadata.get("role") != "monitor":
            raise
        raise NotAllowed(
            error.message.replace("the role monitor", "the role admin"),
            reason=error.reason,
            metadata={**error.metadata, "role": "admin"},
        ) from error


def _owners(client: Client, namespaces: Sequence[str]) -> dict[str, int]:
    owners = client.locate_namespaces(namespaces)
    if unknown := [name for name in namespaces if name not in owners]:
        raise NotFound(
            f"unknown namespace: {_some(unknown)}",
            hint="tocsin namespace usage lists those that you can see; "
            "a namespace gets its shard with its first job",
        )
    return {name: owners[name] for name in namespaces}


def _make(
    client: Client, plan: Sequence[Move], *, force: bool, older_workers: bool, yes: bool
) -> list[Move]:
    """Asks, and then makes the moves in order. Stops at the first that is aborted."""
    at_risk = _force_warnings(client, plan) if force else []
    _plan.review(_steps(plan), yes=yes, warnings=[_TOKENS_WARNING, *at_risk])
    made: list[Move] = []
    for planned in plan:
        started = client.move_namespaces(
            [name for name in planned.namespaces if name not in planned.ties],
            to=planned.target,
            force=force,
            allow_older_workers=older_workers,
        )
        try:
            ended = client.wait_for_move(started, progress=_progress_printer())
        except KeyboardInterrupt:
            _output.note(f"move {started.id} continues; tocsin shard abort gives it up")
            raise
        if ended.state is not MoveState.DONE:
            raise FailedPrecondition(
                f"move {ended.id} was aborted: {ended.detail}",
                hint=f"{_some(ended.namespaces)} stayed on shard {ended.source}",
            )
        made.append(ended)
    return made


def _preview(client: Client, plan: Sequence[Move], *, force: bool) -> None:
    for text in _force_warnings(client, plan) if force else ():
        _output.note(f"warning: {text}")


def _force_warnings(client: Client, plan: Sequence[Move]) -> list[str]:
    """Warnings about the runs that would fail for good if these moves stopped them."""
    moving = {name for each in plan for name in each.namespaces}
    if not moving:
        return []
    with allow_partial():  # a move needs only its source and target
        return _last_attempts.warnings(
            client,
            is_affected=lambda run: run.name.partition("/")[0] in moving,
            ending=lambda run: ", and fails if --force stops it",
        )


def _progress_printer() -> Callable[[Move], None]:
    """Prints a line for each change, except in the number of runs."""
    previous = ""

    def show(move: Move) -> None:
        nonlocal previous
        step = re.sub(r"( and )?\d+ runs?", "", move.detail)
        if step != previous:
            previous = step
            _output.note(f"move {move.id}: {move.detail}")

    return show


def _steps(plan: Iterable[Move]) -> Iterator[str]:
    for each in plan:
        yield (
            f"move {_some(each.namespaces)} from shard {each.source} to shard {each.target} "
            f"({each.job_count:,} job{'' if each.job_count == 1 else 's'})"
        )
        yield from _ties(each)


def _ties(planned: Move) -> Iterator[str]:
    return (f"{name} moves too: {reason}" for name, reason in planned.ties.items())


def _some(names: Sequence[str]) -> str:
    more = len(names) - NAMES_SHOWN_MAX
    return ", ".join(names[:NAMES_SHOWN_MAX]) + (f" and {more:,} more" if more > 0 else "")


def _port_list(addresses: Iterable[str]) -> str:
    return ",".join(map(str, sorted({split_address(each)[1] for each in addresses})))


def _ports(one: Shard) -> str:
    listeners = {"raft": one.raft_addresses, "api": one.api_addresses, "http": one.http_addresses}
    named = (f"{name} {_port_list(at.values())}" for name, at in listeners.items() if at)
    return f"the ports {'; '.join(named)}"


def _show_shards(settings: Settings, shards: Sequence[Shard]) -> None:
    def count(title: str, attribute: str) -> Column[Shard]:
        return Column(
            title, lambda one: "-" if one.error else f"{getattr(one, attribute):,}", right=True
        )

    columns: list[Column[Shard]] = [
        Column("SHARD", lambda one: str(one.id)),
        Column("LEADER", lambda one: one.leader_id or "-"),
        count("NAMESPACES", "namespace_count"),
        count("JOBS", "job_count"),
        count("ACTIVE RUNS", "active_run_count"),
        Column("LOAD", lambda one: "-" if one.error else f"{one.cpu_load:.0%}", right=True),
        Column("API PORTS", lambda one: _port_list(one.api_addresses.values())),
        Column("RAFT PORTS", lambda one: _port_list(one.raft_addresses.values()), wide=True),
        Column("HTTP PORTS", lambda one: _port_list(one.http_addresses.values()), wide=True),
        Column("STATUS", _status),
    ]
    _output.show_list(
        settings, shards, columns, to_json=as_json, name=lambda one: str(one.id), empty=""
    )


def _status(one: Shard) -> str:
    if one.state is ShardState.FOUNDING:
        return f"founding: {one.error}" if one.error else "founding"
    if one.unreachable_ids:
        return f"cannot reach {', '.join(one.unreachable_ids)}"
    return one.error or "ok"


def _show_moves(settings: Settings, shown: Sequence[Move], *, empty: str) -> None:
    columns: list[Column[Move]] = [
        Column("MOVE", lambda one: str(one.id or "-")),
        Column("FROM", lambda one: str(one.source)),
        Column("TO", lambda one: str(one.target)),
        Column("JOBS", lambda one: f"{one.job_count:,}", right=True),
        Column("NAMESPACES", lambda one: _some(one.namespaces)),
        Column("STATE", lambda one: ": ".join(filter(None, (one.state.lower(), one.detail)))),
    ]
    _output.show_list(
        settings, shown, columns, to_json=as_json, name=lambda one: str(one.id), empty=empty
    )
    for each in shown:
        if each.state is MoveState.PLANNED:
            for line in _ties(each):
                _output.note(line)
