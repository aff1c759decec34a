"""`tocsin worker`: runs the built-in workers, and lists and drains a cluster's workers."""

import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Literal

import click

from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _last_attempts, _output
from tocsin.cli._fleet import Listing, list_options
from tocsin.cli._json import as_json
from tocsin.cli._options import (
    Settings,
    cluster_options,
    global_options,
    partial_option,
    pass_settings,
)
from tocsin.cli._output import Column
from tocsin.cli._runs import EXIT_NOT_FINISHED
from tocsin.cli._values import DURATION
from tocsin.cli._worker_options import (
    check_target,
    encodable,
    host_options,
    max_stuck_option,
    run_worker,
    secrets_dir_option,
    start_logging,
    worker_options,
)
from tocsin.cli.worker_all import add_kinds, all_
from tocsin.cli.worker_celery import celery
from tocsin.cli.worker_http import http_, notify
from tocsin.cli.worker_kubernetes import kubernetes
from tocsin.cli.worker_run import run as run_python
from tocsin.errors import Unavailable
from tocsin.types import WorkerInfo
lazy from tocsin._supervisor.pool import reap_orphans
lazy from tocsin.client import Client
lazy from tocsin.workers import _on_start
lazy from tocsin.workers.shell import ShellPolicy, create_shell_worker

LOOK_EVERY_S = 0.5  # between checks for drained workers
GONE_AFTER = 2  # consecutive checks that must find none of them
_STATES = "working", "draining", "stuck", "failing", "lost"
_GROUPS: Mapping[str, Callable[[WorkerInfo], Sequence[str]]] = {
    "queue": lambda worker: worker.queues or [""],
    "host": lambda worker: [worker.host],
    "sdk": lambda worker: [worker.sdk],
}


@click.group()
@global_options
def worker() -> None:
    """Start a Python worker or a built-in one; list and drain workers.

    \b
    Examples:
      tocsin worker run jobs:worker
      tocsin worker all
      tocsin worker shell
      tocsin worker http
      tocsin worker kubernetes --in-cluster --kube-namespace tocsin-jobs
      tocsin worker notify
      tocsin worker list
      tocsin worker drain host1-4711 --wait
    """


@worker.command(short_help="Run the commands of shell jobs on this machine.")
@worker_options("default", "Maximum concurrent commands.")
@max_stuck_option
@host_options
@click.option(
    "--pass-env",
    multiple=True,
    metavar="NAME",
    help="Also pass this variable of the worker to commands; * is a wildcard.  [repeatable]",
)
@click.option(
    "--allow-user",
    "allow_users",
    multiple=True,
    metavar="NAME",
    help="Run commands only as these users; needs root.  [repeatable; default: the current user]",
)
@click.option(
    "--on-start",
    multiple=True,
    metavar="COMMAND",
    help="Run this shell command once when the worker starts, like cron's @reboot. It is not "
    "recorded as a run, and ends with the worker.  [repeatable]",
)
@click.option(
    "--on-start-as",
    multiple=True,
    nargs=2,
    metavar="USER COMMAND",
    help="Like --on-start, as a user of --allow-user.  [repeatable]",
)
@secrets_dir_option
@cluster_options
@pass_settings
def shell(settings: Settings, /, max_stuck: int | Literal["never"] | None, **options: Any) -> None:
    """Run the commands of shell jobs on this machine until Ctrl-C.

    Each command gets TOCSIN_RUN, TOCSIN_IDEMPOTENCY_KEY, TOCSIN_NOMINAL_TIME and
    TOCSIN_FENCING_TOKEN in its environment. Exit code 0 means success. After the first Ctrl-C or
    SIGTERM, the worker takes no new runs and waits for running commands. The second stops them.

    \b
    Examples:
      tocsin worker shell
      tocsin worker shell --queue reports --queue default --slots 2
      tocsin worker shell --pass-env TZ --pass-env 'LC_*'
      tocsin worker shell --on-start 'mkdir -p /tmp/reports'
    """
    start_logging()
    given = [*((None, text) for text in options.pop("on_start")), *options.pop("on_start_as")]
    try:
        policy = ShellPolicy(pass_env=options["pass_env"], allow_users=options["allow_users"])
        commands = _on_start.prepare(given, policy)
        runner = create_shell_worker(settings.target, credentials=settings.credentials, **options)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    check_target(settings)
    reap_orphans()
    runner.max_stuck = max_stuck
    program = click.get_current_context().find_root()
    runner._on_serving = lambda: program.with_resource(_on_start.running(commands))
    run_worker(runner)


add_kinds(shell, http_, notify)
worker.add_command(all_)
worker.add_command(celery)
worker.add_command(http_)
worker.add_command(kubernetes)
worker.add_command(notify)
worker.add_command(run_python)


@worker.command("list", short_help="List workers.")
@list_options((*_STATES, "gone"), _GROUPS)
@partial_option
@global_options
@pass_settings
def list_(settings: Settings, /, **options: Any) -> None:
    """List the workers connected to the leader, and lost workers.

    A lost worker is disconnected but still has leases. It is listed as lost until it reconnects
    or its leases expire. A stuck slot is taken by a handler that did not stop when its attempt was
    given up. Restart the worker to free it. A failing worker keeps failing runs that other workers
    complete, and is used last.

    --state gone instead lists the workers that have disconnected from this leader, idle or not.

    \b
    Examples:
      tocsin worker list
      tocsin worker list --group-by queue
      tocsin worker list --state gone
      tocsin worker list --queue reports --state draining
      tocsin worker list -o json | jq '.[].busy'
    """
    listing, empty = Listing(settings, **options), "no workers: start one with tocsin worker shell"
    with settings.client() as client:
        if listing.state == "gone":
            found, returning = client.list_workers(queue=listing.queue, gone=True), False
        else:
            found, returning = client._list_fleet(with_lost=True, queue=listing.queue)
    if listing.state == "lost":
        _output.note("note: --state gone also lists the workers that left without a lease")
    if returning:
        _output.note("note: workers may still be returning after a failover or overload")
        empty = "no workers yet"
    workers = [
        each
        for each in found
        if listing.matches(
            _state(each),
            (each.worker_id, each.host, each.sdk, *each.queues, *each.handlers),
            each.labels,
        )
    ]
    if listing.group_by:
        members = (
            (group, {_state(each): 1, "busy": each.busy, "slots": each.slots})
            for each in workers
            for group in _GROUPS[listing.group_by](each)
        )
        states = ["gone"] if listing.state == "gone" else _STATES
        listing.show_groups(members, (*states, "busy", "slots"), empty=empty)
        return
    listing.show(
        workers,
        [
            Column("WORKER", lambda worker: worker.worker_id),
            Column("BUSY", lambda worker: f"{worker.busy}/{worker.slots or '?'}", right=True),
            Column(
                "STUCK",
                lambda worker: str(worker.stuck),
                right=True,
                wide=not any(w.stuck for w in workers),
            ),
            Column(
                "FAILING",
                lambda worker: ",".join(worker.failing_handlers),
                wide=not any(w.failing_handlers for w in workers),
            ),
            Column("QUEUES", lambda worker: ",".join(worker.queues)),
            Column("HANDLERS", lambda worker: ",".join(worker.handlers)),
            Column("LAST HEARTBEAT", lambda worker: shown_instant(worker.last_heartbeat_time)),
            Column("STATE", _state),
            Column("HOST", lambda worker: worker.host, wide=not any(w.host for w in workers)),
            Column("SDK", lambda worker: worker.sdk, wide=True),
            Column("INSTANCE", lambda worker: worker.instance_id, wide=True),
        ],
        to_json=as_json,
        name=lambda worker: worker.worker_id,
        empty=empty,
        spare=("LAST HEARTBEAT", "QUEUES"),
    )
    if left_out := [worker.worker_id for worker in workers if worker.left_out_queues]:
        names = ", ".join(left_out[:5]) + (", ..." if len(left_out) > 5 else "")
        _output.note(f"warning: each_host jobs leave out workers without --host: {names}")


@worker.command(short_help="Ask workers to finish their runs and exit.")
@click.argument(
    "workers",
    nargs=-1,
    required=True,
    metavar="WORKER...",
    callback=encodable,
    shell_complete=_complete.workers,
)
@click.option("--instance", metavar="ID", help="Drain only this instance of the worker.")
@click.option("--reason", default="", metavar="TEXT", help="Reason, written to the worker's log.")
@click.option(
    "--deadline",
    type=DURATION,
    metavar="DURATION",
    help="Stop runs that are still active after this long; 0s stops them now.  [default: no limit]",
)
@click.option(
    "--wait", is_flag=True, help="Wait until the workers have reported all runs and exited."
)
@click.option(
    "--wait-timeout",
    type=DURATION,
    metavar="DURATION",
    help="Time limit for --wait.  [default: no limit]",
)
@global_options
@pass_settings
@click.pass_context
def drain(
    ctx: click.Context,
    settings: Settings,
    /,
    *,
    workers: Sequence[str],
    instance: str | None,
    reason: str,
    deadline: timedelta | None,
    wait: bool,
    wait_timeout: timedelta | None,
) -> None:
    """Ask workers to stop taking runs, finish their current runs, and exit with code 0.

    This is the remote equivalent of SIGTERM, and it survives leader changes. To use a drained
    worker again, restart it. A run stopped by --deadline uses up an attempt, unless its job sets
    --uncounted-drains, and follows its job's retry policy. Runs on their last attempt are named on
    stderr. Exits with 12 if workers remain after --wait-timeout.

    \b
    Examples:
      tocsin worker list
      tocsin worker drain host1-4711
      tocsin worker drain host1-4711 host2-815 --reason 'kernel update' --deadline 10m --wait
    """
    if wait_timeout is not None and not wait:
        raise click.UsageError("--wait-timeout needs --wait")
    if instance and len(workers) > 1:
        raise click.UsageError("--instance is for one worker, but several were given")
    with settings.client() as client:
        # Read first, because a short deadline ends the runs at once.
        last = [] if deadline is None else _deadline_warnings(client, workers)
        told = {
            each.instance_id: each
            for name in workers
            for each in client.drain_worker(
                name, instance_id=instance or "", reason=reason, deadline=deadline
            )
        }
        for line in last:
            _output.note(line)
        left = _left(client, told, wait_timeout) if wait else []
    if not told:
        _output.note("the workers have already disconnected")
    _output.show_list(
        settings,
        list(told.values()),
        [
            Column("WORKER", lambda worker: worker.worker_id),
            Column("BUSY", lambda worker: f"{worker.busy}/{worker.slots}", right=True),
            Column("STATE", lambda worker: _after_drain(worker, left, waited=wait)),
            Column("INSTANCE", lambda worker: worker.instance_id, wide=True),
        ],
        to_json=as_json,
        name=lambda worker: worker.worker_id,
        empty="",
    )
    if left:
        ctx.exit(EXIT_NOT_FINISHED)


def _deadline_warnings(client: Client, workers: Sequence[str]) -> list[str]:
    """Warnings about the runs of these workers that would fail for good if a drain stopped them."""
    return _last_attempts.warnings(
        client,
        is_affected=lambda run: run.attempts[-1].worker_id in workers,
        ending=lambda run: f" on {run.attempts[-1].worker_id}, and fails if the deadline stops it",
    )


def _left(
    client: Client, told: Mapping[str, WorkerInfo], timeout: timedelta | None
) -> list[WorkerInfo]:
    """Waits for drained workers to exit, and returns those that remain at the timeout.

    A worker must be absent twice, because it may not have reconnected to a new leader yet.
    """
    ends = None if timeout is None else time.monotonic() + timeout.total_seconds()
    missed = 0
    while True:
        try:
            found = client.list_workers(with_lost=True)
        except Unavailable:
            found = list(told.values())  # unknown, so assume they remain and retry
        here = [each for each in found if each.instance_id in told]
        missed = 0 if here else missed + 1
        if missed == GONE_AFTER:
            return []
        if ends is not None and time.monotonic() >= ends:
            return here
        time.sleep(LOOK_EVERY_S)


def _after_drain(worker: WorkerInfo, left: Sequence[WorkerInfo], *, waited: bool) -> str:
    here = any(each.instance_id == worker.instance_id for each in left)
    return "draining" if here or not waited else "gone"


def _state(worker: WorkerInfo) -> str:
    if worker.gone:
        return "gone"
    if worker.lost:
        return "lost"
    if worker.draining:
        return "draining"
    if worker.stuck >= worker.slots:
        return "stuck"
    return "failing" if worker.failing_handlers else "working"
