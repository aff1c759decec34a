"""Records which CronJob a job came from, and finds jobs that conflict over one."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass

from tocsin._imports.job_files import job_names
from tocsin._imports.report import LABEL
from tocsin.types import Job

SOURCE = "kubernetes"
NAMESPACE_LABEL = "kubernetes-namespace"
NAME_LABEL = "kubernetes-cronjob"

_DEFAULT_QUEUE = re.compile(r"kubernetes\.([a-z0-9-]+)(_.+)?")


@dataclass(frozen=True)
class Origin:
    """A CronJob. The namespace is "" if its manifest had none."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}".removeprefix("/")

    @classmethod
    def from_labels(cls, labels: Mapping[str, str]) -> Origin:
        return cls(labels.get(NAMESPACE_LABEL, ""), labels[NAME_LABEL])

    def labels(self) -> dict[str, str]:
        name = {NAME_LABEL: job_names([self.name])[0]}  # short enough for a label
        return {NAMESPACE_LABEL: self.namespace} | name if self.namespace else name


def origin_of(job: Job) -> Origin | None:
    """None if the job was not imported from a CronJob, or has lost its labels."""
    is_labelled = job.labels.get(LABEL) == SOURCE and NAME_LABEL in job.labels
    return Origin.from_labels(job.labels) if is_labelled else None


def guessed_origin(job: Job, known: Set[Origin]) -> Origin | None:
    """For a job from release 0.3.0, which has only its queue and name to go by."""
    queue = _DEFAULT_QUEUE.fullmatch(job.queue)
    if job.labels.get(LABEL) != SOURCE or not queue:
        return None
    name = job.name.rpartition("/")[2]
    unqualified = Origin(queue[1], name.removeprefix(f"{queue[1]}-"))
    whole = Origin(queue[1], name)
    return unqualified if whole not in known and unqualified in known else whole


def conflicts(new: Mapping[str, Job], stored: Mapping[str, Job]) -> Iterator[str]:
    """Warnings for storing the `new` jobs. Both arguments are keyed by full job name."""
    origins = {name: origin for name, job in new.items() if (origin := origin_of(job))}
    known = set(origins.values())
    everything = {
        name: origin
        for name, job in {**stored, **new}.items()
        if (origin := origin_of(job) or guessed_origin(job, known)) in known and origin
    }
    yield from duplicates(everything)
    for name, origin in origins.items():
        if name in stored and (warning := _change(name, stored[name], origin)):
            yield warning


def duplicates(origins: Mapping[str, Origin]) -> Iterator[str]:
    """A warning for each CronJob that several jobs came from."""
    jobs = defaultdict(list)
    for name, origin in sorted(origins.items()):
        jobs[origin].append(name)
    for origin, names in jobs.items():
        if len(names) > 1:
            yield (
                f"the CronJob {origin} has {len(names)} jobs: {', '.join(names)}; each runs it, so "
                "delete all but one, and their files. --prefix-namespace keeps names stable."
            )


def _change(name: str, old: Job, origin: Origin) -> str | None:
    before = origin_of(old)
    if before is None:
        before = guessed_origin(old, {origin})
        # Its name may have a prefix, so only the namespace is certain.
        if before is None or before.namespace == origin.namespace:
            return None
    gains_namespace = not before.namespace and before.name == origin.name
    if before != origin and not gains_namespace:
        return (
            f"the stored job {name} runs the CronJob {before}, and this file replaces it with "
            f"{origin}; to keep both, import with --prefix-namespace"
        )
    return None
