"""Tells an edited crontab line from a removed one.

A job's name comes from its line, so an edit removes one job and creates another. The work goes on,
and a warning that it stops would hide the lines that are really gone.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence

from tocsin._scripts import CRONTAB_LABEL
from tocsin.schedule import Cron
from tocsin.types import Job


def edited(removed: Sequence[Job], created: Sequence[Job]) -> set[str]:
    """The removed jobs that a new line of their file replaces, each with a line of its own.

    That line has the same command, or else the same schedule.
    """
    replaced: set[str] = set()
    taken: set[str] = set()
    likenesses: tuple[Callable[[Job], Hashable], ...] = command_of, _schedule
    for likeness in likenesses:
        candidates: dict[Hashable, list[str]] = defaultdict(list)
        for job in created:
            if job.name not in taken:
                candidates[job.labels.get(CRONTAB_LABEL), likeness(job)].append(job.name)
        for job in removed:
            matches = candidates[job.labels.get(CRONTAB_LABEL), likeness(job)]
            if matches and job.name not in replaced:
                replaced.add(job.name)
                taken.add(matches.pop())
    return replaced


def command_of(job: Job) -> str:
    try:
        return str(json.loads(job.payload)["command"]).strip()
    except ValueError, KeyError, TypeError:  # Someone has given the job other work.
        return job.name


def _schedule(job: Job) -> Hashable:
    return tuple(each.expr for each in job.schedules if isinstance(each, Cron))
