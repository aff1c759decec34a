"""Recognizes a new job that would run beside the stored job which it was meant to replace.

Without a prune, a deploy removes nothing. A job that was only renamed in its file would then do
its work twice at each time, under two sets of idempotency keys, and no run would fail to show it.
The same happens if a rename is rolled back, and the other name then returns with its schedule.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence

from tocsin._owner_labels import is_generated
from tocsin._specs.job_documents import namespace_of
from tocsin.types import Job

# What starts a job, and what each run does. Policies and limits may change along with the name.
_STARTS = "schedules", "fixed_delay", "after", "exclusions"
_WORK = "queue", "handler", "payload", "params", "parts", "each_host"

type Double = tuple[Job, Job]  # a new job, and a stored one


def starts_by_itself(job: Job) -> bool:
    return bool(job.schedules or job.fixed_delay or job.after)


def with_same_work(created: Sequence[Job], stored: Iterable[Job]) -> Iterator[Double]:
    """Pairs each stored job with a new one of its namespace that has its times, queue and work."""
    candidates: dict[Hashable, list[Job]] = defaultdict(list)
    for job in filter(starts_by_itself, created):
        candidates[_outline(job)].append(job)
    for old in stored:
        for new in candidates.get(_outline(old), ()):
            if all(getattr(new, name) == getattr(old, name) for name in (*_STARTS, *_WORK)):
                yield new, old
                break


def problem(found: Sequence[Double]) -> str:
    """The start of the refusal for the results of `with_same_work`."""
    new, stored = found[0]
    more = f", as would that of {len(found) - 1:,} more" if len(found) > 1 else ""
    return (
        f"{new.name} is new, but has the schedule, queue and work of {stored.name}, which stays; "
        f"that work would run twice{more}"
    )


def has_same_times(job: Job, other: Job) -> bool:
    if is_generated(job) or is_generated(other):
        return False
    return starts_by_itself(job) and all(
        getattr(job, name) == getattr(other, name) for name in _STARTS
    )


def return_problem(returning: Job, replaced: Job) -> str:
    """The refusal for a job that returns beside the job whose gap it may have filled."""
    key = "`after`" if returning.after else "schedule"
    return (
        f"{returning.name} returns with the {key} of {replaced.name}, which it once replaced; if "
        f"that was a rename, the work would run twice from now on. To finish its work, define it "
        f"with no {key}. If you need both jobs, pass --force (in Python, force=True)"
    )


def _outline(job: Job) -> Hashable:
    """Narrows the comparison, because a deploy can have 100,000 jobs."""
    return namespace_of(job.name), job.handler, job.payload, tuple(job.schedules), tuple(job.after)
