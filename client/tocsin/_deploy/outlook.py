"""What a deploy reports about the future of its jobs, from the cluster's outlook for each."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from itertools import islice

from tocsin._deploy.stranded import grouped
from tocsin._owner_labels import from_file
from tocsin.diagnostics import Caveat, Outlook
from tocsin.errors import ApiError
from tocsin.types import Applied
lazy from tocsin._specs.job_documents import Document
lazy from tocsin.client import Client

NEXT_RUNS_MAX = 50  # changed jobs whose next run is reported; each costs a call

_UNKNOWN = "the cluster cannot say whether it will run, because the leader cannot plan the job"


class Outlooks:
    """The outlooks of a deploy's jobs."""

    def __init__(self, answers: Iterable[Applied] = ()) -> None:
        self.by_job: dict[str, Outlook] = {}
        self._unknown: list[str] = []
        for answer in answers:
            self.add(answer)

    def add(self, answer: Applied) -> None:
        if answer.outlook is None:
            self._unknown.append(answer.job.name)
        else:
            self.by_job[answer.job.name] = answer.outlook

    def resume(self, names: Iterable[str]) -> None:
        """Drops the pauses that the deploy itself ends."""
        for name in self.by_job.keys() & names:
            outlook = self.by_job[name]
            caveats = tuple(each for each in outlook.caveats if each.kind != "paused")
            self.by_job[name] = replace(outlook, caveats=caveats)

    def stopped(self) -> set[str]:
        return {name for name, outlook in self.by_job.items() if not outlook.will_run}

    def fires(self, name: str) -> bool:
        """Whether the job's times get runs. Those of a paused queue do, and then wait."""
        outlook = self.by_job.get(name, Outlook())
        return not any(each.kind in ("paused", "no_time") for each in outlook.caveats)

    def notes(self) -> list[str]:
        """The jobs that will not run because their definitions say so."""
        return self._lines(expected=True)

    def warnings(self) -> list[str]:
        return self._lines(expected=False)

    def unchecked(self) -> list[str]:
        """The jobs without an outlook, which `--fail-on-warning` counts like warnings."""
        return grouped((name, [_UNKNOWN]) for name in self._unknown)

    def next_runs(
        self, client: Client, changed: Iterable[Document], *, dry_run: bool
    ) -> dict[str, datetime]:
        """When the first NEXT_RUNS_MAX of these jobs that have a next run are due."""
        found = {}
        timed = (each for each in changed if self.next_run(each.name))
        for document in islice(timed, NEXT_RUNS_MAX):
            if not dry_run:
                self._read_stored(client, document)
            if time := self.next_run(document.name):
                found[document.name] = time
        return found

    def next_run(self, name: str) -> datetime | None:
        outlook = self.by_job.get(name, Outlook())
        return outlook.next_run_time if outlook.will_run else None

    def _read_stored(self, client: Client, document: Document) -> None:
        """An interval counts from the job's creation, and a resume also moves the next run."""
        with suppress(ApiError), client._optional():  # The job is stored, so do not fail now.
            stored = client.apply_job(from_file(document.job), validate_only=True).outlook
            if stored is not None and stored.next_run_time is not None:
                planned = self.by_job[document.name]
                self.by_job[document.name] = replace(planned, next_run_time=stored.next_run_time)

    def _lines(self, *, expected: bool) -> list[str]:
        return grouped(
            (name, [each.message for each in _relevant(outlook) if each.expected == expected])
            for name, outlook in self.by_job.items()
        )


def _relevant(outlook: Outlook) -> list[Caveat]:
    """If a job is not meant to run, other reasons why it will not are of no interest."""
    if any(each.stops and each.expected for each in outlook.caveats):
        return [each for each in outlook.caveats if each.expected or not each.stops]
    return list(outlook.caveats)
