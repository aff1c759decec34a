"""Tells an edited crontab line from a removed one.

A job's name comes from its line, so an edit removes one job and creates another. The work goes on,
and a warning that it stops would hide the lines that are really gone. If the first job is not
removed, the work runs twice.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence

from tocsin._scripts import CRONTAB_LABEL
from tocsin.schedule import Cron
from tocsin.types import Job


def edited(created: Sequence[Job], omitted: Iterable[Job]) -> list[tuple[Job, Job]]:
    """Pairs new jobs with the omitted ones of their file that they replace, each at most once.

    The new line has the same command, or else the same schedule.
    """
    removed = list(omitted)
    replaced: dict[str, tuple[Job, Job]] = {}
    taken: set[str] = set()
    likenesses: tuple[Callable[[Job], Hashable], ...] = command_of, _schedule
    for likeness in likenesses:
        candidates: dict[Hashable, list[Job]] = defaultdict(list)
        for job in created:
            if job.name not in taken:
                candidates[job.labels.get(CRONTAB_LABEL), likeness(job)].append(job)
        for job in removed:
            matches = candidates[job.labels.get(CRONTAB_LABEL), likeness(job)]
            if matches and job.name not in replaced:
                new = matches.pop()
                replaced[job.name] = new, job
                taken.add(new.name)
    return list(replaced.values())


def command_of(job: Job) -> str:
    try:
        return str(json.loads(job.payload)["command"]).strip()
    except ValueError, KeyError, TypeError:  # Someone has given the job other work.
        return job.name


def _schedule(job: Job) -> Hashable:
    return tuple(each.expr for each in job.schedules if isinstance(each, Cron))
