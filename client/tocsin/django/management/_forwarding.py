"""Offers a `tocsin` command as a management command, with the same options and exit codes."""

from argparse import ArgumentParser
from collections.abc import Iterator
from typing import Any

import click
from django.core.management.base import BaseCommand, CommandError

from tocsin.cli import cli

REFERENCE = "tocsin.django.project:worker"


class ForwardingCommand(BaseCommand):
    """Runs `tocsin GROUP NAME tocsin.django.project:worker`."""

    group: str
    name: str
    requires_system_checks = ()  # they import the URLs, which neither command uses

    def add_arguments(self, parser: ArgumentParser) -> None:
        for option, flag in self._options():
            kind: dict[str, Any] = {"metavar": option.metavar}
            if option.is_flag:
                kind = {"action": "store_true"}
            elif option.multiple:
                kind["action"] = "append"
            flags = [flag] if option.secondary_opts else option.opts
            text = (option.help or "").replace("%", "%%")
            parser.add_argument(*flags, dest=_destination(flag), help=text, **kind)

    def handle(self, *args: Any, **options: Any) -> None:
        arguments = [self.group, self.name, REFERENCE]
        for option, flag in self._options():
            value = options[_destination(flag)]
            if option.is_flag:
                arguments += [flag] * bool(value)
            elif value is not None:
                values = value if isinstance(value, list | tuple) else [value]
                arguments += [f"{flag}={each}" for each in values]
        try:
            cli.main(arguments)
        except SystemExit as ended:
            if ended.code:
                code = ended.code if isinstance(ended.code, int) else 1
                failure = f"tocsin {self.group} {self.name} failed"
                raise CommandError(failure, returncode=code) from None

    def _options(self) -> Iterator[tuple[click.Option, str]]:
        """Each option with its long flag. One that can be turned off appears twice."""
        context = click.Context(cli)
        group = cli.get_command(context, self.group)
        assert isinstance(group, click.Group), f"tocsin {self.group} is not a group"
        command = group.get_command(context, self.name)
        assert command is not None, f"tocsin {self.group} has no command {self.name}"
        for option in command.params:
            if isinstance(option, click.Option) and not option.hidden:
                for flag in (max(option.opts, key=len), *option.secondary_opts):
                    yield option, flag


def _destination(flag: str) -> str:
    return flag.removeprefix("--").replace("-", "_")
