"""Tells an edited crontab line from a removed one.

A job belongs to the text of its line, so an edit removes one job and creates another. The work goes
on, and a warning that it stops would hide the lines that are really gone. If the first job is not
removed, the work runs twice.

The new job takes over the pause of the one that it replaces. Lines often share a schedule or a
command, so those are paired by what else they have in common.
"""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import product

from tocsin._scripts import CRONTAB_LABEL
from tocsin.crontab._names import Name
from tocsin.schedule import Cron
from tocsin.types import Job

# A word that more pairs of lines share does not help to pair them, and would take quadratic time.
SHARED_PAIRS_MAX = 400

_REDIRECTION = re.compile(r"[0-9&]?>+&?\s*\S+")


def edited(created: Sequence[Job], omitted: Iterable[Job]) -> list[tuple[Job, Job]]:
    """Pairs new jobs with the omitted ones of their file that they replace, each at most once.

    The new line has the same command, or else the same schedule. If someone has changed both in the
    stored job, its name still has the line's program and schedule.
    """
    removed = sorted(omitted, key=lambda job: Name.of(job.name).number)
    pairs: list[tuple[Job, Job]] = []
    likenesses: tuple[Callable[[Job], Hashable], ...] = command_of, _schedule, _stem
    for likeness in likenesses:
        paired = {job.name for pair in pairs for job in pair}
        new_groups = _grouped((job for job in created if job.name not in paired), likeness)
        old_groups = _grouped((job for job in removed if job.name not in paired), likeness)
        for key, new_jobs in new_groups.items():
            if key in old_groups:
                pairs += _closest(new_jobs, old_groups[key])
    return pairs


def has_related_work(new: Job, old: Job) -> bool:
    """Whether two commands share a word, apart from their folders and redirections."""
    return command_of(new) == command_of(old) or not _terms(new).isdisjoint(_terms(old))


def command_of(job: Job) -> str:
    try:
        return str(json.loads(job.payload)["command"]).strip()
    except ValueError, KeyError, TypeError:  # Someone has given the job other work.
        return job.name


def _schedule(job: Job) -> tuple[str, ...]:
    return tuple(each.expr for each in job.schedules if isinstance(each, Cron))


def _stem(job: Job) -> tuple[str, str]:
    name = Name.of(job.name)
    return name.words, name.digest


def _grouped(jobs: Iterable[Job], likeness: Callable[[Job], Hashable]) -> dict[Hashable, list[Job]]:
    groups = defaultdict[Hashable, list[Job]](list)
    for job in jobs:
        groups[job.labels.get(CRONTAB_LABEL), likeness(job)].append(job)
    return groups


def _closest(new_jobs: Sequence[Job], old_jobs: Sequence[Job]) -> Iterator[tuple[Job, Job]]:
    """Pairs the jobs that share the rarest words first, and the rest in their order."""
    if len(old_jobs) > len(new_jobs):
        # A prune keeps a paused job, so a running one is the later version of its line.
        old_jobs = sorted(old_jobs, key=lambda job: job.paused)
    scores: dict[tuple[int, int], float] = defaultdict(float)
    old_places = _places(old_jobs)
    for word, in_new in _places(new_jobs).items():
        in_old = old_places.get(word, [])
        count = len(in_new) * len(in_old)
        if count <= SHARED_PAIRS_MAX:
            for pair in product(in_new, in_old):
                scores[pair] += 1 / count
    new_left, old_left = dict(enumerate(new_jobs)), dict(enumerate(old_jobs))
    for new, old in sorted(scores, key=lambda pair: (-scores[pair], pair)):
        if new in new_left and old in old_left:
            yield new_left.pop(new), old_left.pop(old)
    yield from zip(new_left.values(), old_left.values(), strict=False)


def _places(jobs: Sequence[Job]) -> dict[Hashable, list[int]]:
    """The indexes of the jobs that have each word of a command, and each field of a schedule."""
    places = defaultdict[Hashable, list[int]](list)
    for index, job in enumerate(jobs):
        words = re.findall(r"[^\W_]+", command_of(job))
        fields = enumerate(" ".join(_schedule(job)).split())
        for word in dict.fromkeys([*words, *fields]):
            places[word].append(index)
    return places


def _terms(job: Job) -> set[str]:
    words = _REDIRECTION.sub(" ", command_of(job)).split()
    stems = (word.rstrip("/").rpartition("/")[2].partition(".")[0] for word in words)
    return set(re.findall(r"[^\W_]+", " ".join(stems)))
