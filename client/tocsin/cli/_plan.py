"""Shows what a destructive command will do, and asks before it does."""

import sys
from collections.abc import Callable, Iterable, Mapping

import click

from tocsin._losses import Losses, losses_json
from tocsin.cli import _output
from tocsin.cli._options import Settings
from tocsin.errors import Conflict
lazy from tocsin.client import Client
lazy from tocsin.types import ArchiveReach

QUESTION = "Apply this plan?"

yes_option = click.option(
    "-y", "--yes", is_flag=True, help="Print the plan, but do not ask for confirmation."
)
keep_history_option = click.option(
    "--keep-history/--erase",
    default=None,
    help="Keep the archived runs until they expire, or erase them.  [default: keep]",
)


def review(
    steps: Iterable[str],
    *,
    yes: bool,
    warnings: Iterable[str] = (),
    required: bool = False,
    losses: Losses | None = None,
) -> bool:
    """Prints the plan on stderr, and ends the command if the user declines it.

    An empty plan needs no answer, so a repeated command does not ask again. Returns whether a
    person has confirmed the plan.

    Args:
        required: Without a terminal, fail unless `yes` is set. The default is to continue, for
            commands that scripts could already run without --yes.
        losses: What the steps destroy in all, which the question repeats.
    """
    lines = [f"plan: {step}" for step in steps]
    if not lines:
        return False
    for line in (*lines, *(f"warning: {text}" for text in warnings)):
        _output.note(line)
    if yes:
        return False
    question = f"Apply this plan, which deletes {losses}?" if str(losses or "") else QUESTION
    if on_terminal():
        click.confirm(question, abort=True, err=True)
        return True
    if required:
        _output.confirm(question, refusal="nothing was changed: pass --yes to apply this plan")
    return required


def until_unchanged[T](review_and_apply: Callable[[], T]) -> T:
    """Asks again whenever the leader refuses a plan that has changed while the user read it."""
    while True:
        try:
            return review_and_apply()
        except Conflict as error:
            if error.reason != "PLAN_CHANGED":
                raise
        _output.note("the plan has changed since it was shown; if it keeps changing, pass --yes")


def require_kept_history(client: Client, lost: Mapping[str, Losses]) -> None:
    """Ends the command if the cluster would erase the runs of these jobs anyway."""
    if not lost:
        return
    reaches: list[ArchiveReach] = []  # A node without an archive reports none.
    next(iter(client.list_runs(min(lost), with_archived=True, on_reach=reaches.append)), None)
    if not reaches:
        raise click.ClickException("--keep-history needs the archive; nothing was deleted")


def deleted_json(lost: Mapping[str, Losses], *, dry_run: bool) -> dict[str, object]:
    by_job = {name: losses_json(each) for name, each in lost.items()}
    return {"dryRun": dry_run, "deleted": list(lost), "losses": by_job}


def show_deleted(settings: Settings, lost: Mapping[str, Losses], *, dry_run: bool = False) -> None:
    """Prints JSON or YAML. For other formats, the notes on stderr are the whole result."""
    if settings.output in ("json", "yaml"):
        data = deleted_json(lost, dry_run=dry_run)
        _output.show_object(settings, lambda: data, name="", text=lambda: None)


def on_terminal() -> bool:
    """Whether someone can both see a question and answer it."""
    return sys.stdin.isatty() and sys.stderr.isatty()
