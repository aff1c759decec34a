"""Loads the crontab or job files of `tocsin dev`, at the start and after each change."""

import contextlib
import json
import os
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import click

from tocsin._deploy.batches import refusals, store_all, validate_all
from tocsin._deploy.stranded import review_edits
from tocsin._durable import write_private
from tocsin._input import files
from tocsin._losses import suffix
from tocsin._specs import losses
from tocsin._specs.job_documents import BadDocuments, Document
from tocsin._transport.dev_folder import FOLDER
from tocsin.cli import _output
from tocsin.cli._files import BadInput, list_files, warn
from tocsin.cli._grants import grant
from tocsin.cli._schedule_notes import note_schedules
from tocsin.cli.crontab import import_
from tocsin.cli.job.files import note_past, read_files, with_full_names
from tocsin.client import Client
from tocsin.errors import NotFound
from tocsin.types import Applied

JOB_SUFFIXES = (".yaml", ".yml", ".json")
LOADED = FOLDER / "loaded.json"  # by job name, the source that last defined it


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
            import_.invoke(ctx)

    def _apply(self, client: Client) -> None:
        read = read_files(list_files([str(self.path)], recursive=True).files, default_cwd=".")
        read = with_full_names(client, read)
        if read.faults:
            raise BadInput(BadDocuments(read.faults).format_message())
        documents = read.good
        grant(client, ((each.name, each.job.queue) for each in documents))
        answers = list(validate_all(client, documents, lambda count: None))
        if faults := refusals(documents, answers):
            raise click.ClickException(BadDocuments(faults).format_message())
        began = datetime.now(UTC)
        results = list(
            zip(documents, store_all(client, documents, lambda count: None), strict=True)
        )
        for document, result in results:
            if not result.ok:
                _output.note(f"error: {document.where}: {document.explain(result.message)}")
            elif result.created or result.changed:
                click.echo(f"{'created' if result.created else 'updated'} {document.name}")
        if self._delete_removed(client, documents):
            warn(_orphans(client, documents))
        warn(review_edits(client, (each for each in answers if isinstance(each, Applied))))
        note_schedules(client, (document.job for document, result in results if result.changed))
        note_past((document for document, result in results if result.created), began)
        click.echo(_output.safe(f"loaded {self.path}"))

    def _delete_removed(self, client: Client, documents: Sequence[Document]) -> list[str]:
        """Deletes and returns the jobs that this source last defined, and no longer does."""
        try:
            owners: dict[str, str] = dict(json.loads(LOADED.read_bytes()))
        except FileNotFoundError, ValueError, TypeError:
            owners = {}
        own, defined = os.path.relpath(self.path), {document.name for document in documents}
        removed = [name for name, owner in owners.items() if owner == own and name not in defined]
        for name, lost in losses.of_jobs(client, removed, keep=True).items():
            with contextlib.suppress(NotFound):
                client.delete_job(name, cancel_active_runs=True)
                click.echo(f"deleted {name}{suffix(lost)}")
            del owners[name]
        owners |= dict.fromkeys(sorted(defined), own)
        write_private(LOADED, json.dumps(owners, indent=2).encode(), replace=True)
        return removed


def _orphans(client: Client, documents: Sequence[Document]) -> list[str]:
    """A warning for each job in the files whose upstream job was deleted, as after a rename."""
    defined = {document.name for document in documents}
    return [
        f"{job.name}: {problem.message}"
        for job in client.list_jobs()
        if job.name in defined
        for problem in job.problems
        if problem.cause == "upstream_deleted"
    ]
