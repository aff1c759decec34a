"""Finds the lines that an import would give a second job, so that they would run twice.

A job belongs to its namespace and to the name of its file. The same line under another of either
is usually the same crontab, read in another way. But two hosts can have equal lines, and only the
user knows. So a copy is refused unless the user has named the part that differs.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from tocsin._scripts import CRONTAB_LABEL
from tocsin.crontab._edits import command_of
from tocsin.crontab._names import PREFIX_CHARS_MAX, is_prefix, slugify
from tocsin.crontab._plan import Entry
from tocsin.crontab._stored import StoredLines
from tocsin.types import Job


@dataclass(frozen=True)
class Copy:
    """A job that an import would create for the line at `where`, and the job that the line has."""

    where: str
    new: Job
    stored: Job

    def problem(self) -> str:
        return f"{self.where} is already the job {self.stored.name}, and would run twice"

    def advice(self, *, is_new_file: bool, is_alone: bool) -> str:
        """Under the other name, the rest of a known file or of the import would be copied instead.

        Args:
            is_new_file: None of the file's lines has a job under the file's own name.
            is_alone: The import has no other file.
        """
        own = self.new.labels[CRONTAB_LABEL]
        prefix = own if is_prefix(own) else slugify(own, PREFIX_CHARS_MAX)
        alone = "" if is_alone else "import this file alone and "
        second = f"If this is another host's or user's crontab, {alone}pass --prefix {prefix}"
        if is_new_file:
            return f"To update that import, {alone}{self._as_stored()}. {second}"
        return f"If the line has moved, first delete that job, or prune its crontab. {second}"

    def _as_stored(self) -> str:
        label, namespace = self.stored.labels[CRONTAB_LABEL], _namespace(self.stored)
        options = []
        if namespace != _namespace(self.new):
            options.append(f"--namespace {namespace}")
        if self.stored.queue != self.new.queue:
            options.append(f"--queue {self.stored.queue}")
        if is_prefix(label):
            return " ".join([f"pass --prefix {label}", *options])
        if options:
            return " ".join([f"name the file {label} and pass", *options])
        return f"name the file {label}"


def copies(created: Iterable[tuple[str, Entry, Job]], others: Iterable[Job]) -> list[Copy]:
    """Pairs new jobs, each with its place in a file and its entry, with their lines' jobs."""
    stored = StoredLines(job for job in others if CRONTAB_LABEL in job.labels)
    found = []
    for where, entry, new in created:
        # A hash is too short to identify a line among those of all crontabs.
        equal = (job for job in stored.of(entry) if command_of(job) == command_of(new))
        if job := next(equal, None):
            found.append(Copy(where, new, job))
    return found


def _namespace(job: Job) -> str:
    return job.name.partition("/")[0]
