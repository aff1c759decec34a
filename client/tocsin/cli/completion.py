"""`tocsin completion`: prints a shell completion script."""

import click
from click.shell_completion import get_completion_class

lazy from tocsin.cli import cli

SHELLS = ("bash", "zsh", "fish")
VARIABLE = "_TOCSIN_COMPLETE"


@click.command()
@click.argument("shell", type=click.Choice(SHELLS))
def completion(shell: str) -> None:
    """Print a completion script for bash, zsh or fish.

    The script completes commands, options and values. It fetches the names of jobs, runs, queues,
    calendars, workers and nodes from the cluster, and offers none if the cluster does not respond
    within a second.

    \b
    Examples:
      tocsin completion bash > ~/.local/share/bash-completion/completions/tocsin
      tocsin completion zsh > ~/.zfunc/_tocsin
      tocsin completion fish > ~/.config/fish/completions/tocsin.fish
    """
    kind = get_completion_class(shell)
    assert kind is not None, f"click completes for {shell}"
    complete = kind(cli, {}, "tocsin", VARIABLE)
    # Avoids `source()`, which runs bash to check its version even if bash is not installed.
    click.echo(complete.source_template % complete.source_vars())
