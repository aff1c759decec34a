"""Runs a step of `tocsin certs rotate` once every member is ready for it."""

import time
from dataclasses import replace
from pathlib import Path
from shlex import quote

import click

from tocsin.cli._files import BadInput
from tocsin.cli._health import ask_nodes
from tocsin.cli._options import Settings
from tocsin.client import Client
from tocsin.diagnostics import NodeDiagnostics
from tocsin.errors import FailedPrecondition, Unavailable
from tocsin_node.security import provision
from tocsin_node.security.rotation import NotLoaded, Rotation

POLL_S = 0.25
_FOLLOWING = {"trust": "reissue", "reissue": "finish", "finish": "check"}
_NOTHING_TO_DO = {
    "trust": "warning: a rotation is unfinished, so no CA was added; finish it first",
    "finish": "no rotation is in progress, so nothing was rotated",
}


def run_step(settings: Settings, folder: Path, step: str, days: int) -> None:
    admin = folder / provision.ADMIN_FILE
    if settings.credentials is None and admin.is_file():
        settings = replace(settings, credentials=str(admin))
    deadline = time.monotonic() + settings.timeout_s
    while True:
        try:
            rotation = Rotation(folder, days=days)
            changed = getattr(rotation, step)(_members(settings))
            break
        except provision.ERRORS as error:
            raise BadInput(str(error)) from error
        except NotLoaded as error:
            if time.monotonic() >= deadline:
                hint = "copy each node's certificate files to its host, then repeat this step"
                raise FailedPrecondition(str(error), hint=hint) from error
            time.sleep(POLL_S)
    command = f"tocsin certs rotate {quote(str(folder))}"
    if not changed and step in _NOTHING_TO_DO:
        click.echo(_NOTHING_TO_DO[step], err=True)
        click.echo(f"next: {command} {rotation.next_step() or 'check'}", err=True)
        return
    for path in changed:
        click.echo(path)
    if step == "check":
        click.echo("every member uses the files in this folder", err=True)
    else:
        click.echo("copy each node's certificate files to its host", err=True)
    if step in ("trust", "finish"):
        trust = f"tocsin certs trust {quote(str(folder / 'ca.crt'))} FILE..."
        click.echo(f"update all other credential files: {trust}", err=True)
    if following := _FOLLOWING.get(step) or rotation.next_step():
        click.echo(f"next: {command} {following}", err=True)


def _members(settings: Settings) -> list[NodeDiagnostics]:
    """The reports of every process of every member."""
    found, others = {}, []
    shards = _other_shards(settings)
    for node in ask_nodes(settings):
        with node.client(settings) as client:
            try:
                report = client.node_diagnostics(node.api_address)
                others += [_report(client, node.api_address, report.node_id, s) for s in shards]
            except Unavailable as error:
                raise Unavailable(
                    f"cannot check member {node.id}: {error.message}",
                    hint="every member must respond; start or remove it, or run tocsin doctor",
                ) from error
        found[report.node_id] = report
    with settings.client() as client:
        # Only the leader's list is certain to be complete.
        missing = [member.id for member in client.list_members() if member.id not in found]
    if missing:
        raise Unavailable(
            f"no endpoint reached member {', '.join(missing)}",
            hint="pass one node's address with -e, so that all members are looked up",
        )
    return [*found.values(), *others]


def _other_shards(settings: Settings) -> list[int]:
    with settings.client() as client:
        return [shard.id for shard in client.list_shards() if shard.id]


def _report(client: Client, address: str, node_id: str, shard_id: int) -> NodeDiagnostics:
    with client._pinned(shard_id):
        report = client.node_diagnostics(address)
    if report.node_id != node_id:  # The call was passed on to a process that answers.
        raise Unavailable(f"its process of shard {shard_id} does not answer")
    return report
