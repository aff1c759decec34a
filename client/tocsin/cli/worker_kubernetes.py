"""`tocsin worker kubernetes`."""

from __future__ import annotations

import contextlib
import importlib.util
import re
from typing import Any

import click

from tocsin.cli._files import READABLE_FILE
from tocsin.cli._options import Settings, cluster_options, pass_settings
from tocsin.cli._values import DURATION
from tocsin.cli._worker_options import check_target, start_logging, worker_options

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
    required=True,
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
@cluster_options
@pass_settings
def kubernetes(settings: Settings, /, **options: Any) -> None:
    """Run each attempt of jobs with the handler `kubernetes` as a Kubernetes Job, until Ctrl-C.

    Define such jobs with the key `kubernetes` in a job file, or with `tocsin import kubernetes`.
    Needs pip install 'tocsin[kubernetes]', and either --in-cluster or --kubeconfig.

    \b
    Examples:
      tocsin worker kubernetes --in-cluster --kube-namespace tocsin-jobs
      tocsin worker kubernetes --kubeconfig ~/.kube/config --kube-namespace billing --queue billing
    """
    if options["in_cluster"] == (options["kubeconfig"] is not None):
        raise click.UsageError("give either --in-cluster or --kubeconfig FILE")
    if options["in_cluster"] and options["kube_context"]:
        raise click.UsageError("--kube-context needs --kubeconfig")
    if importlib.util.find_spec("kubernetes") is None:
        raise click.ClickException(
            "the Kubernetes client is not installed: pip install 'tocsin[kubernetes]'"
        )
    from tocsin.workers import kubernetes as pods  # noqa: PLC0415 - needs the extra

    start_logging()
    check_target(settings)
    api = pods.connect(
        options["kube_namespace"],
        kubeconfig=options["kubeconfig"],
        context=options["kube_context"],
        slots=options["slots"],
    )
    api.check_access()
    fixed = {key: options[key] for key in ("service_account", "start_timeout", "orphan_timeout")}
    with contextlib.closing(pods.Runner(api, pods.Options(**fixed))) as runner:
        pods.create_kubernetes_worker(
            settings.target,
            runner,
            credentials=settings.credentials,
            **{key: options[key] for key in ("queues", "slots", "worker_id")},
        ).run()
