"""The node's code, for commands that need it only in part. No other CLI module imports the node.

Each function imports what it uses, so this module loads without the `node` extra. Call `need_node`
before any of them. Commands that always need the node are in `tocsin_node.cli`.
"""

# ruff: noqa: PLC0415

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from tocsin.cli._files import BadInput

if TYPE_CHECKING:
    from tocsin.diagnostics import DiskProbe
    from tocsin.schedule import Schedule
    from tocsin.types import Job, Preview
    from tocsin_node.config import Config, NodeConfig


def checked_config(path: Path) -> Config:
    """Reads a cluster file as a node would. Raises BadInput with all of its errors."""
    from tocsin_node import config

    for warning in config.ignored_variables():
        click.echo(f"warning: {warning}", err=True)
    try:
        return config.load(path)
    except config.ConfigError as error:
        raise BadInput(str(error)) from error


def new_node(node_id: str, host: str) -> NodeConfig:
    """The addresses of a node at HOST[:PORT]. Raises BadInput."""
    from tocsin_node.security import provision

    try:
        return provision.new_node(node_id, host)
    except provision.ERRORS as error:
        raise BadInput(str(error)) from error


def check_host(config: Config, node_id: str) -> tuple[list[str], list[str], DiskProbe]:
    """The port problems, certificate problems and disk of a stopped node on this host."""
    from tocsin_node.monitoring import host_checks

    return (
        host_checks.port_problems(config, node_id),
        host_checks.certificate_problems(config, node_id),
        host_checks.probe_disk(config, node_id),
    )


def data_problems(config: Config, node_id: str) -> list[tuple[str, str]]:
    """Why a founder would refuse to start on its empty data directory, and the fix."""
    from tocsin_node.clock import HostClock
    from tocsin_node.raft.errors import StartRefused
    from tocsin_node.recovery import founding

    try:
        if node_id in config.founder_ids:
            founding.check(config, node_id, now_ms=HostClock().wall_ms())
    except StartRefused as error:
        return [(error.problem, error.fix)]
    return []


def validate_job(job: Job, config: Config | None) -> None:
    """Raises ValueError if a cluster would reject the job regardless of its state."""
    from tocsin import _convert
    from tocsin_node.service.jobs import offline

    offline.validate(_convert.to_job(job), config)


def offline_warnings(job: Job, related: Sequence[Job], config: Config | None) -> list[str]:
    """`Job.warnings` of a valid job, without a cluster."""
    from tocsin import _convert
    from tocsin_node.service.jobs import offline

    now_ms = int(datetime.now(UTC).timestamp() * 1000)
    others = [_convert.to_job(each) for each in related]
    return offline.warnings(_convert.to_job(job), others, config, now_ms)


def preview_offline(
    schedules: Sequence[Schedule], after: datetime | None = None, count: int = 1
) -> Preview:
    """Like `Client.preview`, with this machine's clock and installed time zone database."""
    from tocsin import _convert, types
    from tocsin_node.service.jobs import offline

    now = datetime.now(UTC)
    try:
        response = offline.preview_schedules(
            [_convert.to_schedule(each) for each in schedules],
            now_ms=int(now.timestamp() * 1000),
            after_ms=int((after or now).timestamp() * 1000),
            count=count,
        )
    except ValueError as error:
        raise BadInput(str(error)) from error
    return _convert.read(types.Preview, response)
