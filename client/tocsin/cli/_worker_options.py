"""Options and start-up steps that the built-in workers share."""

import functools
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from tocsin.cli import _complete
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, labels_callback
from tocsin.errors import ConfigError
lazy from tocsin._tracing import spans
lazy from tocsin._transport.channel import resolve
lazy from tocsin.worker import Worker, _settings
lazy from tocsin.worker._capture import _logging
lazy from tocsin.worker._settings import PARSERS

_F = TypeVar("_F", bound=Callable[..., Any])
_GIVEN = "tocsin.serving_options"  # the key of their values in `Context.meta`
MEMBERS = "tocsin.members"  # the key of the list in which `tocsin worker all` collects its workers

secrets_dir_option = click.option(
    "--secrets-dir",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="Read the secrets that jobs name from DIR/NAMESPACE/NAME, at each attempt.",
)
max_stuck_option = click.option(
    "--max-stuck",
    metavar="N",
    callback=lambda context, option, value: (
        value if value in (None, "never") else Whole(1, 10_000).convert(value, option, context)
    ),
    help="Drain and exit with 1 when this many slots are taken by attempts that do not stop: 1 to "
    "10000, or never.  [default: all slots]",
)
destinations_dir_option = click.option(
    "--destinations-dir",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="Read the Apprise URLs of chat and e-mail destinations from DIR/NAMESPACE/NAME.",
)


def host_options(command: _F) -> _F:
    """Adds --host and --label."""
    host = click.option(
        "--host",
        metavar="NAME",
        callback=encodable,
        help="Join the roster under this name, and run each_host jobs.",
    )
    labels = click.option(
        "--label",
        "labels",
        multiple=True,
        metavar="KEY=VALUE",
        callback=lambda context, option, value: labels_callback(
            context, option, encodable(context, option, value)
        ),
        help="Label by which each_host jobs select this host.  [repeatable]",
    )
    return host(labels(command))


def serving_options(command: _F) -> _F:
    """Adds the options that every worker has. `run_worker` applies them."""
    option = functools.partial(click.option, expose_value=False, callback=_keep)
    for add in (
        option(
            "--prefetch/--no-prefetch",
            default=None,
            help="Reserve about 20 ms of short runs beyond the slots.  "
            "[default: $TOCSIN_PREFETCH, or yes]",
        ),
        option(
            "--echo-output/--no-echo-output",
            default=None,
            help="Also copy run logs to this worker's log.  [default: $TOCSIN_ECHO_OUTPUT, or no]",
        ),
        option(
            "--log-format",
            type=click.Choice(["text", "json"]),
            help="Format of this worker's log.  [default: $TOCSIN_LOG_FORMAT, or text]",
        ),
        option(
            "--drain-timeout",
            metavar="DURATION",
            help="Stop the attempts that still run this long after SIGTERM.  "
            "[default: $TOCSIN_DRAIN_TIMEOUT, or no limit]",
        ),
        option(
            "--health-port",
            metavar="[ADDRESS:]PORT",
            help="Answer /livez and /readyz on this port, of loopback unless an address is given.  "
            "[default: $TOCSIN_HEALTH_PORT]",
        ),
    ):
        command = add(command)
    return command


def _keep(context: click.Context, option: click.Parameter, value: Any) -> None:
    if value is not None:
        try:
            PARSERS[str(option.name)](value)
        except ValueError as error:
            raise click.BadParameter(str(error)) from None
        context.meta.setdefault(_GIVEN, {})[option.name] = value


def run_worker(worker: Worker) -> None:
    """Runs a worker, with the `serving_options` of the current command, or adds it to a group."""
    meta = click.get_current_context().meta
    if MEMBERS in meta:
        meta[MEMBERS].append(worker)
        return
    for name, value in meta.get(_GIVEN, {}).items():
        setattr(worker, name, value)
    worker.run()


def worker_options(default_queue: str, slots_help: str) -> Callable[[_F], _F]:
    """Adds --queue, --slots, --id and the `serving_options`."""
    queues = click.option(
        "--queue",
        "queues",
        multiple=True,
        metavar="NAME",
        callback=lambda context, option, value: encodable(
            context, option, value or (default_queue,)
        ),
        shell_complete=_complete.queues,
        help=f"Take runs from this queue.  [repeatable; default: {default_queue}]",
    )
    slots = click.option(
        "--slots", type=Whole(1, 10_000), default=8, show_default=True, help=slots_help
    )
    worker_id = click.option(
        "--id",
        "worker_id",
        metavar="ID",
        callback=encodable,
        help="Worker name, shown in listings.  [default: host and process id]",
    )
    return lambda command: queues(slots(worker_id(serving_options(command))))


def encodable(context: click.Context, option: click.Parameter, value: Any) -> Any:
    """Arguments that are not UTF-8 arrive with lone surrogates, which no message can carry."""
    texts: tuple[str, ...] = (value,) if isinstance(value, str) else value or ()
    for text in texts:
        try:
            text.encode()
        except UnicodeEncodeError:
            raise click.BadParameter(f"{text!r} is not UTF-8") from None
    return value


def start_logging() -> None:
    """Logs to stderr, and exports spans if the environment asks for it."""
    given = click.get_current_context().meta.get(_GIVEN, {}).get("log_format")
    console = logging.StreamHandler()
    try:
        console.setFormatter(_logging.formatter(_settings.effective("log_format", given)))
    except ConfigError as error:  # its usual hint is about finding the cluster
        raise click.UsageError(str(error)) from None
    logging.basicConfig(level=logging.INFO, handlers=[console])
    spans.export_if_configured()


def check_target(settings: Settings) -> None:
    """Raises ConfigError for bad endpoints, before `Worker.run` would exit without a hint."""
    resolve(settings.target, settings.credentials)
