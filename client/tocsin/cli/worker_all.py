"""`tocsin worker all`: runs the commands of several built-in workers as one process."""

import os
from collections.abc import Mapping, Sequence
from typing import Any

import click
from click.core import ParameterSource

from tocsin._deploy.workers import may_serve
from tocsin._transport.credentials import VARIABLE as CREDENTIALS_VARIABLE
from tocsin.cli import _output
from tocsin.cli._worker_options import MEMBERS, encodable, run_worker, worker_options
from tocsin.errors import ApiError, NotAllowed
lazy from tocsin._transport.channel import resolve
lazy from tocsin.client import Client
lazy from tocsin.worker import Worker
lazy from tocsin.worker._group import WorkerGroup

_SECRET_OPTIONS = "secrets_dir", "destinations_dir", "secrets", "client_cert"
_ASK_S = 5.0  # how long the start waits to learn the credential's roles
_COMMANDS: dict[str, click.Command] = {}  # by kind


@click.command("all", short_help="Run the shell, HTTP and notification workers together.")
@click.argument("kinds", nargs=-1, type=click.Choice(["shell", "http", "notify"]))
@worker_options("default", "Maximum concurrent attempts of each kind.")
@click.option(
    "--notify-queue",
    multiple=True,
    metavar="NAME",
    callback=encodable,
    help="Take notifications from this queue.  [repeatable; default: notifications, but those of "
    "--queue if the credential lacks that queue, or beside commands on a secured cluster]",
)
@click.option("--for-dev", is_flag=True, hidden=True)  # `tocsin dev`, where one user owns all jobs
@click.pass_context
def all_(context: click.Context, /, kinds: Sequence[str], for_dev: bool, **options: Any) -> None:
    """Run the shell, HTTP and notification workers, or those named, in one process until Ctrl-C.

    They share one health port and one drain, and take the options of their own commands. A command
    can read whatever its worker can, so commands cannot be combined with the secrets of HTTP jobs
    or notifications.

    \b
    Examples:
      tocsin worker all
      tocsin worker all http notify --secrets-dir /etc/tocsin/secrets --health-port 8080
    """
    commands = {kind: _COMMANDS[kind] for kind in _COMMANDS if kind in kinds or not kinds}
    names = {kind: {each.name for each in commands[kind].params} for kind in commands}
    flags = {str(each.name): each.opts[0] for each in context.command.params}
    for name in options.keys() - {"notify_queue" * ("notify" in names)}.union(*names.values()):
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{flags[name]} is not an option of {' or '.join(names)}")
    if not for_dev:
        _check_secrets(list(commands), options, flags)
    members = context.meta[MEMBERS] = []
    for kind, command in commands.items():
        own = {name: value for name, value in options.items() if name in names[kind]}
        queues = options["queues"]
        if kind == "notify":
            shell = members[0] if "shell" in commands and not for_dev else None
            queues = _notify_queues(options["notify_queue"], shell)
        context.invoke(command, **own | {"queues": queues})
        if kind == "notify" and not options["notify_queue"]:
            _use_permitted_queues(members[-1], options["queues"] or ["default"])
        members[-1].worker_id += f"-{kind}"
    try:
        run_worker(WorkerGroup(context.meta.pop(MEMBERS)))
    except NotAllowed as error:
        if "notify" in commands and error.reason == "PERMISSION_DENIED":
            _output.note("note: --queue is for jobs, and --notify-queue for notifications")
        raise


def _check_secrets(kinds: list[str], options: Mapping[str, Any], flags: Mapping[str, str]) -> None:
    """Refuses to run commands in a process that holds the secrets of requests."""
    senders = " ".join(kind for kind in kinds if kind != "shell")
    secret = [flags[name] for name in _SECRET_OPTIONS if options[name]]
    secret += ["--proxy"] * ("@" in (options["proxy"] or ""))
    if secret and senders and ("shell" in kinds or options["allow_commands"]):
        other = "shell" if "shell" in kinds else "notify --allow-commands --queue commands"
        raise click.UsageError(
            f"commands could read the secrets of {secret[0]}: give it to `tocsin worker all "
            f"{senders}`, and run `tocsin worker {other}` as another user or in another container"
        )


def _notify_queues(given: Sequence[str], shell: Worker | None) -> Sequence[str]:
    """A command could use the shared credential to take notifications, and so read their URLs."""
    if shell is None or resolve(shell.endpoints, shell.credentials).credentials is None:
        return given or ["notifications"]
    if further := sorted(set(given) - set(shell.queues)):
        raise click.UsageError(
            f"commands could read the notifications of the queue {further[0]}: run `tocsin worker "
            f"notify --queue {further[0]}` with its own credential, as another user"
        )
    return given or shell.queues


def _use_permitted_queues(sender: Worker, queues: Sequence[str]) -> None:
    """A team's credential lacks the shared queue, and its subscriptions use the team's own."""
    if set(sender.queues) == set(queues):
        return
    path = sender.credentials or os.environ.get(CREDENTIALS_VARIABLE)
    if path and not os.path.isfile(path):
        return  # A pipe can be read only once.
    if resolve(sender.endpoints, sender.credentials).credentials is None:
        return
    try:
        with Client(sender.endpoints, credentials=sender.credentials, timeout=_ASK_S) as client:
            roles = client.whoami().principal.roles
    except ApiError:
        return  # A worker must be able to start while the cluster is down.
    if not may_serve(roles, "notifications"):
        sender.queues = tuple(queues)


def add_kinds(*commands: click.Command) -> None:
    """Lets `tocsin worker all` run these commands, and gives it their options."""
    for command in commands:
        _COMMANDS[str(command.name)] = command
        known = {each.name for each in all_.params}
        all_.params += [each for each in command.params if each.name not in known]
