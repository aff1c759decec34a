"""Finds the job that a crontab line already has, and a free name for a line that has none.

A name does not identify a line, because it leaves out the arguments (see `_names`). A job belongs
to a line if its name has the line's hash, and its payload has the line's command and input. A name
from before 0.11.0 is enough by itself, because its hash covers those too.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence

from tocsin import _scripts
from tocsin._scripts import CRONTAB_LABEL
from tocsin.crontab._names import Name, prefix_in
from tocsin.crontab._plan import Entry
from tocsin.types import Job

type Line = tuple[str, Entry]  # the label of its file, and the entry


class StoredLines:
    """Jobs by the lines that they can have come from, in any file."""

    def __init__(self, jobs: Iterable[Job]) -> None:
        self._jobs: dict[Hashable, list[Job]] = defaultdict(list)
        for job in sorted(jobs, key=lambda job: Name.of(job.name).number):
            name = Name.of(job.name)
            if name.hashes_line or job.payload_hidden:
                self._jobs[name.digest].append(job)
            elif members := _scripts.read(job.payload):
                self._jobs[name.digest, members["command"], str(members.get("stdin"))].append(job)

    def of(self, entry: Entry) -> Iterator[Job]:
        """Includes the jobs that may be the line's, but whose command the caller may not read."""
        digest = Name.of(entry.job_name).digest
        for key in entry.line_digest, (digest, entry.command, str(entry.stdin)), digest:
            yield from self._jobs.get(key, ())


def stored_names(lines: Sequence[Line], jobs: Iterable[Job]) -> list[str | None]:
    """The full name of each line's job, if it has one. Equal lines take their jobs in order."""
    stored = StoredLines(jobs)
    unused: dict[Hashable, Iterator[str]] = {}
    taken: set[str | None] = set()
    names = []
    for label, entry in lines:
        key = label, entry.line_digest
        if key not in unused:
            unused[key] = _names_in_file(stored.of(entry), label, entry)
        name = next((each for each in unused[key] if each not in taken), None)
        taken.add(name)
        names.append(name)
    return names


def _names_in_file(jobs: Iterable[Job], label: str, entry: Entry) -> Iterator[str]:
    """A job whose label was changed or removed still has the file's prefix."""
    prefix = prefix_in(entry.job_name, label)
    for job in jobs:
        own_label = job.labels.get(CRONTAB_LABEL, "")
        is_others = prefix_in(job.name, own_label) not in ("", prefix)
        if own_label == label or (prefix_in(job.name, prefix) and not is_others):
            yield job.name


def free_names(entries: Iterable[Entry], taken: Iterable[str]) -> Iterator[str]:
    """A name for each entry, without a namespace.

    It has a higher number than any that is taken. The lowest free number could be that of the
    line's last version, whose history the new job would then continue.
    """
    highest: Counter[tuple[str, str]] = Counter()
    for words, digest, number in map(Name.of, taken):
        highest[words, digest] = max(highest[words, digest], number)
    for entry in entries:
        words, digest, _ = Name.of(entry.job_name)
        highest[words, digest] += 1
        yield str(Name(words, digest, highest[words, digest]))
