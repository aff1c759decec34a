"""Checks the whole command line for mistakes that click accepts or explains badly.

click keeps only the last value of a repeated option, and one option can appear at several levels
of a command. So the line is parsed here first, keeping every value.
"""

import copy
from collections import defaultdict
from collections.abc import Iterator, Sequence

import click

from tocsin._specs.job_guesses import KEY_BY_GUESS

# What people mean by a command that does not exist: in any group, and in one group.
_VERBS = {
    "ls": "list",
    "rm": "delete",
    "remove": "delete",
    "add": "create",
    "show": "get",
    "describe": "get",
}
_ELSEWHERE = {
    "job logs": "logs",
    "job log": "logs",
    "run logs": "logs",
    "run log": "logs",
    "job run": "job trigger",
    "job runs": "run list",
    "job history": "run list",
    "job retry": "run retry",
    "job cancel": "run cancel",
    "job disable": "job pause",
    "job enable": "job resume",
    "notification pause": "job pause",
    "notification resume": "job resume",
    "apply": "job apply",
    "trigger": "job trigger",
    "status": "cluster status",
}


def check(root: click.Context, arguments: Sequence[str]) -> None:
    """Warns of each option whose earlier values are ignored.

    Raises:
        click.UsageError: --prune is given with such an option, or a command or option is a
            known guess.
    """
    given: dict[str, list[object]] = defaultdict(list)
    prunes = False
    for option, values in _options(root, arguments):
        flag = max(option.opts, key=len)
        if option.is_flag:
            prunes |= flag == "--prune" and values[-1] is True
        elif not option.multiple:
            # A command can have its own option with the name of a global one.
            given[flag if option.expose_value else f"{flag} "] += values
        elif "=" in (option.metavar or ""):
            for key, _, value in (str(each).partition("=") for each in values):
                given[f"{flag} {key}"].append(value)
    for name, values in given.items():
        if len(values) < 2:
            continue
        # The values are left out, because they can be secrets.
        repeated = f"{name.strip()} is given {len(values)} times"
        if prunes and len(set(values)) > 1:
            raise click.UsageError(
                f"{repeated}, but takes one value; with --prune, run the command once for each"
            )
        click.echo(f"warning: {repeated}; only the last value is used", err=True)


def _options(
    ctx: click.Context, arguments: Sequence[str]
) -> Iterator[tuple[click.Option, list[object]]]:
    """Each option that is given, with all its values. Stops at an error that click will report."""
    command = ctx.command
    options = [each for each in command.get_params(ctx) if isinstance(each, click.Option)]
    keeping = [copy.copy(option) for option in options]
    for option in keeping:
        option.multiple = True
    parser = click.Command(None, params=[*keeping], add_help_option=False).make_parser(ctx)
    try:
        found, rest, _ = parser.parse_args(list(arguments))
    except click.NoSuchOption as error:
        key = KEY_BY_GUESS.get(error.option_name.lstrip("-").replace("-", "_"))
        meant = [option.opts[-1] for option in options if key and option.name == key]
        if meant:
            message = f"No such option {error.option_name!r}. Did you mean {meant[0]}?"
            raise click.UsageError(message, ctx) from None
        return
    except click.UsageError:
        return
    for option in options:
        if isinstance(values := found.get(option.name or ""), list):
            yield option, values
    if not (isinstance(command, click.Group) and rest) or found.keys() & {"help", "version"}:
        return
    if (inner := command.get_command(ctx, rest[0])) is None:
        _suggest_command(ctx, command, rest[0])
        return
    child = click.Context(inner, ctx, rest[0], **inner.context_settings)
    yield from _options(child, rest[1:])


def _suggest_command(ctx: click.Context, group: click.Group, name: str) -> None:
    path = [ctx.info_name or ""] if ctx.parent else []
    meant = _ELSEWHERE.get(" ".join([*path, name]))
    if meant is None and _VERBS.get(name) in group.list_commands(ctx):
        meant = " ".join([*path, _VERBS[name]])
    if meant:
        raise click.UsageError(f"No such command {name!r}. Did you mean `tocsin {meant}`?", ctx)
