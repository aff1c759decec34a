"""The `tocsin` command: one module per noun, loaded when its noun is used.

This module lists the commands and reports their failures: one `error:` line and perhaps a `hint:`
line on stderr, and an exit code, but no traceback.
"""

import os
import sys
from collections.abc import Sequence
from typing import Any, Never
lazy import traceback

import click

from tocsin.cli import _arguments, _startup
from tocsin.cli._lazy import LazyGroup
from tocsin.cli._options import Settings, global_options
lazy from tocsin.cli._failures import explained

EXIT_CODES = {
    0: "Success.",
    1: "Other failure.",
    2: "Invalid usage, argument or input file.",
    3: "Not found.",
    4: "Conflict, or not possible in the current state.",
    5: "No leader, no response in time, or the cluster is overloaded.",
    6: "Permission denied.",
    8: "The cluster is degraded.",
    9: "`tocsin job diff` found changes, or `tocsin import check` could not confirm a job.",
    10: "The awaited run failed, or a repair left times that have not succeeded.",
    11: "The awaited run was cancelled.",
    12: "The wait timed out.",
    130: "Interrupted by Ctrl-C.",
}

_ARGUMENTS = "tocsin.arguments"  # in `Context.meta`

_COMMANDS = {
    "dev": ("tocsin_node.cli.dev", "Run a local node with workers and the dashboard."),
    "job": ("tocsin.cli.job", "Create, inspect and control jobs."),
    "calendar": ("tocsin.cli.calendar", "Manage calendars of times when jobs must not run."),
    "run": ("tocsin.cli.run", "List, watch, wait for, cancel, retry and export runs."),
    "logs": ("tocsin.cli.logs", "Print or follow the log of a run."),
    "notification": ("tocsin.cli.notification", "Send job events to a webhook or a command."),
    "queue": ("tocsin.cli.queue", "Limit and pause queues; show their demand for workers."),
    "namespace": ("tocsin.cli.queue", "Limit and pause namespaces; show their usage."),
    "worker": ("tocsin.cli.worker", "Start, list and drain workers."),
    "host": ("tocsin.cli.host", "List and remove the hosts of each_host jobs."),
    "fence": ("tocsin.cli.fence", "Guard external resources with fencing tokens."),
    "crontab": ("tocsin.cli.crontab", "Import crontabs as jobs."),
    "import": ("tocsin.cli.importing", "Import jobs from cron, systemd, Kubernetes or Celery."),
    "login": ("tocsin.cli.login", "Sign in with single sign-on."),
    "logout": ("tocsin.cli.login", "End the session that tocsin login opened."),
    "whoami": ("tocsin.cli.token", "Show your principal and roles."),
    "token": ("tocsin.cli.token", "Create, list and revoke tokens."),
    "session": ("tocsin.cli.login", "List and end the sessions of single sign-on."),
    "credentials": ("tocsin.cli.credentials", "Keep credential files up to date."),
    "access": ("tocsin.cli.access", "Onboard teams; manage roles, grants and quotas."),
    "cluster": ("tocsin.cli.cluster", "Check node health, take backups, transfer leadership."),
    "shard": ("tocsin.cli.shard", "Add shards and move namespaces between them."),
    "doctor": ("tocsin.cli.doctor", "Find common problems and show how to fix them."),
    "backup": (
        "tocsin_node.cli.backup",
        "Check a backup, extract one, or bring back deleted jobs.",
    ),
    "restore": ("tocsin_node.cli.restore", "Restore a cluster's data directories from a backup."),
    "config": ("tocsin_node.cli.config", "Validate and print the cluster configuration."),
    "certs": ("tocsin.cli.certs", "Create and renew TLS certificates for the nodes."),
    "up": ("tocsin_node.cli.up", "Start all nodes of a cluster file on this machine."),
    "node": ("tocsin_node.cli.node", "Run one node of a cluster file."),
    "web": ("tocsin_node.cli.web", "Serve the dashboard and the HTTP API."),
    "completion": ("tocsin.cli.completion", "Print a shell completion script."),
    "demo": ("tocsin_node.cli.demo", "Demonstrate failover on a temporary cluster."),
    "verify": ("tocsin_node.cli.verify", "Inject faults and check Tocsin's guarantees."),
}

# The sections of `tocsin --help`. Every command must be in one.
_GROUPS = {
    "Everyday commands": ("dev", "job", "run", "logs", "worker"),
    "Scheduling": ("calendar", "notification", "queue", "namespace", "host", "fence"),
    "Import from other schedulers": ("import", "crontab"),
    "Sign-in and access": (
        "login",
        "logout",
        "whoami",
        "token",
        "session",
        "credentials",
        "access",
    ),
    "Running a cluster": (
        "cluster",
        "doctor",
        "up",
        "node",
        "web",
        "config",
        "certs",
        "shard",
        "backup",
        "restore",
    ),
    "Other commands": ("demo", "verify", "completion"),
}


class _Root(LazyGroup):
    """Turns failures into exit codes."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:  # not during completion
            _arguments.check(ctx, args)
        ctx.meta[_ARGUMENTS] = tuple(args)
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except click.ClickException, click.exceptions.Exit, click.exceptions.Abort:
            raise
        except Exception as error:
            from tocsin.cli import _suggest  # noqa: PLC0415 - imports the client

            _suggest.reword_retry(ctx, error, ctx.meta[_ARGUMENTS])
            _suggest.add_hint(ctx.ensure_object(Settings), error, ctx.meta[_ARGUMENTS])
            raise

    def main(  # type: ignore[override]  # always ends the process, as click's own main does
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        **extra: Any,
    ) -> Never:
        extra["standalone_mode"] = False
        try:
            code = super().main(args, prog_name or "tocsin", **extra)
        except Exception as error:
            code = _report(error)
        except KeyboardInterrupt:
            code = 130
        _flush_or_discard()
        sys.exit(code if isinstance(code, int) else 0)


@click.group(
    cls=_Root,
    lazy=_COMMANDS,
    sections=_GROUPS,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(package_name="tocsin", prog_name="tocsin")
@global_options
def cli() -> None:
    """Tocsin: a distributed cron that runs jobs late rather than never.

    Commands find the cluster from --config or --endpoints, then $TOCSIN_ENDPOINTS, then the
    credential file (--credentials or $TOCSIN_CREDENTIALS), then `tocsin dev` in this directory,
    then ./cluster.yaml. The options below work before or after the command name. If an option
    that takes one value is repeated, the last value is used with a warning; --prune refuses it.

    \b
    Examples:
      tocsin dev
      tocsin job create hello --every 5s --command 'echo hi'
      tocsin run watch
    """


def main() -> None:
    """The entry point of the `tocsin` script. Exits the process."""
    _startup.own_process()
    cli.main()


def _report(error: Exception) -> int:
    """Prints an error and its hint on stderr, and returns the exit code."""
    # Older releases of click print this help themselves, and raise nothing.
    if type(error).__name__ == "NoArgsIsHelpError":
        click.echo(str(error), err=True)
        return 2
    message, hint, code = _explained(error)
    click.echo(f"error: {message}", err=True)
    if hint:
        click.echo(f"hint: {hint}", err=True)
    if os.environ.get("TOCSIN_DEBUG"):
        traceback.print_exception(error)
    return code


def _explained(error: Exception) -> tuple[str, str, int]:
    if isinstance(error, click.exceptions.Abort):
        return "stopped", "", 130
    if isinstance(error, click.UsageError):
        where = error.ctx.command_path if error.ctx else "tocsin"
        return error.format_message().rstrip("."), f"{where} --help shows the usage", 2
    if isinstance(error, click.ClickException):
        return error.format_message(), "", error.exit_code

    return explained(error)


def _flush_or_discard() -> None:
    """`tocsin run list | head -1` closes stdout early, which is not a failure."""
    if sys.stdout is None:  # as after `>&-`
        return
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
