"""`tocsin worker kubernetes`."""

import contextlib
import importlib.util
import re
from typing import Any

import click
from click.core import ParameterSource

from tocsin._extras import install_hint
from tocsin.cli._files import READABLE_FILE
from tocsin.cli._options import Settings, cluster_options, pass_settings
from tocsin.cli._values import DURATION
from tocsin.cli._worker_options import (
    check_target,
    max_stuck_option,
    run_worker,
    start_logging,
    worker_options,
)
lazy from tocsin.workers import kubernetes as pods
lazy from tocsin.workers import kubernetes_queues
lazy from tocsin.workers.kubernetes_queues import Placement

TIMEOUT_MAX_S = 86_400


def _name(context: click.Context, option: click.Parameter, value: str | None) -> str | None:
    if value is not None and not re.fullmatch(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?", value):
        raise click.BadParameter(f"{value!r} is not a Kubernetes name")
    return value


def _seconds(context: click.Context, option: click.Parameter, value: Any) -> float:
    if not 1 <= value.total_seconds() <= TIMEOUT_MAX_S:
        raise click.BadParameter("expected 1s to 24h")
    return float(value.total_seconds())


@click.command(short_help="Run the pods of Kubernetes jobs.")
@worker_options("default", "Maximum concurrent pods.")
@click.option(
    "--kube-namespace",
    metavar="NAME",
    callback=_name,
    help="Create all Jobs in this Kubernetes namespace.",
)
@click.option(
    "--service-account",
    default="default",
    show_default=True,
    metavar="NAME",
    callback=_name,
    help="Run all pods as this service account.",
)
@click.option(
    "--queue-map",
    type=READABLE_FILE,
    metavar="FILE",
    help="Instead of those two options, serve the queues in this file, each with its own namespace "
    "and service account.",
)
@click.option("--in-cluster", is_flag=True, help="Connect with the credentials of this pod.")
@click.option("--kubeconfig", type=READABLE_FILE, metavar="FILE", help="Connect with this file.")
@click.option(
    "--kube-context", metavar="NAME", help="Context of --kubeconfig.  [default: its current one]"
)
@click.option(
    "--start-timeout",
    type=DURATION,
    default="10m",
    show_default=True,
    callback=_seconds,
    help="Fail an attempt whose pod does not start in this time, 1s to 24h.",
)
@click.option(
    "--orphan-timeout",
    type=DURATION,
    default="2m",
    show_default=True,
    callback=_seconds,
    help="Kubernetes stops a pod after this long without its worker, 1s to 24h.",
)
@max_stuck_option
@cluster_options
@pass_settings
def kubernetes(settings: Settings, /, **options: Any) -> None:
    """Run each attempt of jobs with the handler `kubernetes` as a Kubernetes Job, until Ctrl-C.

    Define such jobs with the key `kubernetes` in a job file, or with `tocsin import kubernetes`.
    Needs the kubernetes extra, and either --in-cluster or --kubeconfig.

    \b
    Examples:
      tocsin worker kubernetes --in-cluster --kube-namespace tocsin-jobs
      tocsin worker kubernetes --in-cluster --queue-map queues.yaml
      tocsin worker kubernetes --kubeconfig ~/.kube/config --kube-namespace billing --queue billing
    """
    if options["in_cluster"] == (options["kubeconfig"] is not None):
        raise click.UsageError("give either --in-cluster or --kubeconfig FILE")
    if options["in_cluster"] and options["kube_context"]:
        raise click.UsageError("--kube-context needs --kubeconfig")
    placements = _placements(options)
    if importlib.util.find_spec("kubernetes") is None:
        raise click.ClickException(
            f"the Kubernetes client is not installed: {install_hint('kubernetes')}"
        )

    start_logging()
    check_target(settings)
    connection = pods.Connection(options["kubeconfig"], options["kube_context"], options["slots"])
    placements = pods.accessible(connection, placements)
    timeouts = pods.Options(**{key: options[key] for key in ("start_timeout", "orphan_timeout")})
    with contextlib.closing(pods.QueueRunner(connection, placements, timeouts)) as runner:
        worker = pods.create_kubernetes_worker(
            settings.target,
            runner,
            queues=list(placements),
            credentials=settings.credentials,
            **{key: options[key] for key in ("slots", "worker_id")},
        )
        worker.max_stuck = options["max_stuck"]
        api = pods.Api(connection, placements[worker.queues[0]].namespace)
        with pods.stopping_if_refused(api, worker.abort):
            run_worker(worker)


def _placements(options: dict[str, Any]) -> dict[str, Placement]:
    """The queues to serve."""

    def is_given(option: str) -> bool:
        return click.get_current_context().get_parameter_source(option) != ParameterSource.DEFAULT

    if (options["queue_map"] is None) == (options["kube_namespace"] is None):
        raise click.UsageError("give either --kube-namespace NAME or --queue-map FILE")
    if options["queue_map"] is None:
        fixed = kubernetes_queues.Placement(options["kube_namespace"], options["service_account"])
        return dict.fromkeys(options["queues"], fixed)
    if is_given("service_account"):
        raise click.UsageError("--service-account cannot be used with --queue-map; set it there")
    placements = kubernetes_queues.read_queue_map(options["queue_map"])
    queues = options["queues"] if is_given("queues") else placements
    if unmapped := [queue for queue in queues if queue not in placements]:
        raise click.UsageError(f"--queue {unmapped[0]} is not in {options['queue_map']}")
    return {queue: placements[queue] for queue in queues}
