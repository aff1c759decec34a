"""A command group that imports each subcommand only when it is used."""

import importlib
import keyword
from collections.abc import Mapping, Sequence
from typing import Any

import click
lazy from click.shell_completion import CompletionItem

from tocsin.cli import _startup
from tocsin.cli._needs_node import INSTALL, has_node, need_node


class LazyGroup(click.Group):
    """Lists and completes its subcommands without importing them.

    `lazy` maps a command's name to its module and its one-line summary. The module defines the
    command under that name, with a final underscore if it is a Python keyword. For an alias, write
    `module:attribute`. `sections` lists the names under each title of the help, in order.
    """

    def __init__(
        self,
        *args: Any,
        lazy: Mapping[str, tuple[str, str]],
        sections: Mapping[str, Sequence[str]] | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self._sections = sections or {}
        self._modules = {name: module for name, (module, _) in lazy.items()}
        for name, (_, summary) in lazy.items():
            self.add_command(_placeholder(name, summary))

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        listed, module = self.commands.get(cmd_name), self._modules.get(cmd_name)
        if not listed or not module or (module.startswith("tocsin_node.") and not has_node()):
            return listed
        module, _, attribute = module.partition(":")
        attribute = attribute or (f"{cmd_name}_" if keyword.iskeyword(cmd_name) else cmd_name)
        with _startup.importing():
            command: click.Command = getattr(importlib.import_module(module), attribute)
        command.short_help = listed.short_help
        return command

    def list_commands(self, ctx: click.Context) -> list[str]:
        listed = [name for names in self._sections.values() for name in names]
        return listed or super().list_commands(ctx)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        summaries = dict(self._summaries(ctx))
        width = max(map(len, summaries))
        for title, names in (self._sections or {"Commands": list(summaries)}).items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summaries[name]) for name in names])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        return [
            CompletionItem(name, help=summary)
            for name, summary in self._summaries(ctx)
            if name.startswith(incomplete)
        ] + click.Command.shell_complete(self, ctx, incomplete)

    def _summaries(self, ctx: click.Context) -> list[tuple[str, str]]:
        return [
            (name, self.commands[name].get_short_help_str(80)) for name in self.list_commands(ctx)
        ]


def _placeholder(name: str, summary: str) -> click.Command:
    """Stands for a command in listings, and runs in its place if the `node` extra is missing."""
    return click.Command(
        name,
        callback=lambda: need_node(click.get_current_context().command_path),
        context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
        help=f"{summary}\n\nThis command needs the server: {INSTALL}",
        short_help=summary,
    )
