"""Loads the crontab or job files of `tocsin dev`, at the start and after each change."""

import contextlib
import json
import os
from pathlib import Path

import click

from tocsin._deploy import plan as planning
from tocsin._deploy.batches import store_all
from tocsin._deploy.outcome import Outcome, finish
from tocsin._deploy.renames import dev_rename_advice
from tocsin._durable import write_private
from tocsin._input import files
from tocsin._losses import suffix
from tocsin._specs.job_diff import stored_job
from tocsin._transport.dev_folder import FOLDER
from tocsin.cli import _output
from tocsin.cli._files import BadInput, list_files
from tocsin.cli._grants import grant
from tocsin.cli.crontab import WouldRunTwice, import_
from tocsin.cli.job import _deploying
from tocsin.cli.job.files import placed, read_files
from tocsin.client import Client

JOB_SUFFIXES = (".yaml", ".yml", ".json")
LOADED = FOLDER / "loaded.json"  # by job name, the source that last defined it


def _needed(job: str, follower: str) -> str:
    return (
        f"{job} is no longer defined, but {follower} runs after it; "
        "define it again, or remove the dependency"
    )


def _renamed(old: str) -> str:
    return dev_rename_advice(old, f"change the name in the file back to {old.partition('/')[2]}")


# A developer who removes a job wants none of its runs to remain.
_DEV_FILES = planning.Source(cause=None, needed=_needed, renamed=_renamed)


class Source:
    """A crontab, a job file, or a folder of either."""

    def __init__(self, path: Path, tz: str | None) -> None:
        self.path = path
        self.has_jobs = any(file.suffix.lower() in JOB_SUFFIXES for file in self._entries())
        self._tz = tz
        self._ctx = click.get_current_context()
        if path.suffix == ".py":
            _output.note(
                f"warning: reading {path} as a crontab; to run its Python worker, name that "
                f"variable too, as in: tocsin dev {path.stem}:worker"
            )

    def files(self) -> list[str]:
        """The files to watch. A pipe can be read only once."""
        with contextlib.suppress(files.FileError, OSError):
            if self.has_jobs:
                names = files.list_files([str(self.path)], recursive=True).files
            else:
                names = [str(entry) for entry in self._entries()]
            return [name for name in names if os.path.isfile(name)]
        return []

    def load(self, client: Client) -> None:
        """Makes the stored jobs match the files. If a job file has an error, no job changes."""
        if self.has_jobs:
            self._apply(client)
            return
        arguments = [*([f"--tz={self._tz}"] if self._tz else []), "--", str(self.path)]
        try:
            self._import("--prune", *arguments)
        except click.UsageError:  # pruning is unsafe with refused lines; any other error repeats
            self._import(*arguments)
            _output.note("warning: jobs that were imported from this file earlier are kept")

    def _entries(self) -> list[Path]:
        return list(self.path.iterdir()) if self.path.is_dir() else [self.path]

    def _import(self, *arguments: str) -> None:
        with import_.make_context("", list(arguments), parent=self._ctx) as ctx:
            try:
                import_.invoke(ctx)
            except WouldRunTwice as error:  # Its advice names options that `tocsin dev` lacks.
                raise BadInput(
                    f"{error.problem}. Run `tocsin job delete {' '.join(error.jobs)} "
                    "--cancel-running --yes`, and save again. If tocsin dev has stopped, first "
                    "start it with --reload"
                ) from error

    def _apply(self, client: Client) -> None:
        names = list_files([str(self.path)], recursive=True).files
        read = read_files(names, default_cwd=".", is_deploy=True)
        documents = placed(client, read).good
        grant(client, ((each.name, each.job.queue) for each in documents))
        plan = _deploying.plan_files(client, documents, _DEV_FILES)
        owners, own = _read_owners(), os.path.relpath(self.path)
        defined = {document.name for document in documents}
        undefined = [name for name, owner in owners.items() if owner == own and name not in defined]
        gone = list(filter(None, (stored_job(client, name) for name in undefined)))
        if plan.is_accepted:
            planning.plan_removals(client, plan, gone)
        _deploying.review(client, plan)
        _deploying.require_valid(plan)

        outcome = finish(client, plan, store_all(client, documents, lambda count: None))
        staying = {job.name for job in gone} - set(outcome.names("delete"))
        owners = {name: owner for name, owner in owners.items() if owner != own}
        owners |= dict.fromkeys(sorted(defined | staying), own)
        write_private(LOADED, json.dumps(owners, indent=2).encode(), replace=True)
        _print_changes(plan, outcome)
        _deploying.note_outcome(client, plan, outcome, dry_run=False)
        click.echo(_output.safe(f"loaded {self.path}"))


def _read_owners() -> dict[str, str]:
    try:
        return dict(json.loads(LOADED.read_bytes()))
    except FileNotFoundError, ValueError, TypeError:
        return {}


def _print_changes(plan: planning.Plan, outcome: Outcome) -> None:
    for result in outcome.results:
        if result.created or result.changed:
            click.echo(f"{'created' if result.created else 'updated'} {result.name}")
    for name in outcome.names("delete"):
        click.echo(f"deleted {name}{suffix(plan.lost[name])}")
    for error in (*planning.document_errors(plan.documents, outcome.results), *outcome.errors()):
        _output.note(f"error: {error}")
