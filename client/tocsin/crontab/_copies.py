"""Finds the lines that an import would give a second job, so that they would run twice.

A job belongs to its namespace and to the name of its file. The same line under another of either
is usually the same crontab, read in another way. But two hosts can have equal lines, and only the
user knows. So a copy is refused unless the user has named the part that differs.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from tocsin._scripts import CRONTAB_LABEL
from tocsin.crontab._edits import command_of
from tocsin.crontab._names import PREFIX_CHARS_MAX, digest_of, is_prefix, slugify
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


def copies(created: Mapping[str, Job], others: Iterable[Job]) -> list[Copy]:
    """Pairs new jobs, which are keyed by their place in a file, with stored jobs of their lines."""
    by_line = {_line(job): job for job in others if CRONTAB_LABEL in job.labels}
    return [
        Copy(where, job, by_line[line])
        for where, job in created.items()
        if (line := _line(job)) in by_line
    ]


def _namespace(job: Job) -> str:
    return job.name.partition("/")[0]


def _line(job: Job) -> tuple[str, str]:
    """The digest is too short to identify a line among those of all crontabs."""
    return digest_of(job.name), command_of(job)
