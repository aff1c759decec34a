"""A command whose help lists its options under headings."""

from collections.abc import Mapping, Sequence
from typing import Any

import click

UNLISTED = "Other options"


class SectionedCommand(click.Command):
    """Groups the options in its help. Parsing is unaffected.

    `sections` lists the long flags under each title, in order. The first mention of a flag counts,
    and flags that the command lacks are ignored, so several commands can share a table.
    """

    def __init__(self, *args: Any, sections: Mapping[str, Sequence[str]], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._sections = sections

    def help_sections(self, ctx: click.Context) -> dict[str, list[tuple[str, str]]]:
        """The flags and help of each option, by the title of its section."""
        remaining = {
            max(parameter.opts, key=len): record
            for parameter in self.get_params(ctx)
            if isinstance(parameter, click.Option) and (record := parameter.get_help_record(ctx))
        }
        found = {
            title: [remaining.pop(flag) for flag in flags if flag in remaining]
            for title, flags in self._sections.items()
        }
        found[UNLISTED] = list(remaining.values())
        return {title: records for title, records in found.items() if records}

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, records in self.help_sections(ctx).items():
            with formatter.section(title):
                formatter.write_dl(records)
