"""Recognizes the removals that are probably accidents: of a whole namespace, or by a rename."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from tocsin._deploy.owners import DEPLOYS, is_paused_by_a_person, owes_work
from tocsin._losses import Losses, suffix
from tocsin._owner_labels import GENERATED_LABEL, RELAY, is_generated
from tocsin._specs.job_documents import comes_after, namespace_of
from tocsin.types import Applied, Job


def newly_removed(obsolete: Iterable[Job]) -> list[Job]:
    """Leaves out the jobs that an earlier deploy has removed, and those that a person keeps."""
    return [
        job for job in obsolete if job.paused_by not in DEPLOYS and not is_paused_by_a_person(job)
    ]


def emptied(obsolete: Iterable[Job], defined: Iterable[str]) -> dict[str, int]:
    """The number of removed jobs in each namespace in which the deploy defines none."""
    used = set(map(namespace_of, defined))
    counts = Counter(namespace_of(job.name) for job in newly_removed(obsolete))
    return {name: counts[name] for name in sorted(counts) if name not in used}


def replaced_with_work(
    obsolete: Iterable[Job], answers: Sequence[Applied], lost: Mapping[str, Losses]
) -> Iterator[tuple[Job, list[Applied]]]:
    """Yields each job that seems to be renamed, and the new jobs that may replace it.

    It owes work, which a new job would neither run nor cancel by key. Or it needs every time and a
    new job has its schedule, so that a rollback would split its times between two sets of keys.
    A job that returns under its earlier name undoes a rename, so it replaces none.
    """
    new: dict[str, list[Applied]] = {}
    for answer in answers:
        if answer.created and not answer.returned and not is_generated(answer.job):
            new.setdefault(namespace_of(answer.job.name), []).append(answer)
    for job in newly_removed(obsolete):
        if is_generated(job):
            continue
        suspects = new.get(namespace_of(job.name), [])
        if not _leaves_work(job, lost[job.name]):
            suspects = [each for each in suspects if _takes_over_times(job, each.job)]
        if suspects:
            yield job, suspects


def _leaves_work(job: Job, lost: Losses) -> bool:
    """A running attempt does not count, because it ends by itself."""
    if lost.waiting_run_count is None:
        return job.active_run_count > 0
    has_work = lost.timer_count or lost.waiting_run_count or job.undone_count
    return owes_work(job, lost) and bool(has_work)


def _takes_over_times(old: Job, new: Job) -> bool:
    needs_times = old.schedules and not (old.effective_latest_only or old.finished)
    return bool(needs_times) and old.schedules == new.schedules


def rename_problem(old: Job, new: Collection[Applied], lost: Losses) -> str:
    """The start of the refusal for one result of `replaced_with_work`."""
    waiting = Losses(timer_count=lost.timer_count, waiting_run_count=lost.waiting_run_count)
    first = min(new, key=lambda each: each.job.handler != old.handler).job.name
    more = f" and {len(new) - 1:,} more are" if len(new) > 1 else " is"
    if not _leaves_work(old, lost):
        return (
            f"{old.name} would be removed, while {first}{more} created with its schedule; a new "
            "job has other idempotency keys, so a rollback could lose or repeat work"
        )
    work = suffix(waiting) or ", with undone work"
    return (
        f"{old.name} would be removed{work}, while {first}{more} created; "
        "a new job does not take over that work"
    )


def forced_effect(old: Job, lost: Losses) -> str:
    """What happens to a job that seems to be renamed, if the refusal is waived."""
    if not owes_work(old, lost):
        return "The old job is then deleted"
    return (
        "The old job is then retired with its work, which waits until that job is defined again, "
        "unless a worker still serves its handler"
    )


def schedule_warnings(leaving: Iterable[Job]) -> Iterator[str]:
    """Nothing pages for a job that is gone, so a lost import or file must be noticed here."""
    for job in leaving:
        if job.finished or job.paused or job.labels.get(GENERATED_LABEL) == RELAY:
            continue
        effect = "is no longer defined, so it stops running, and no alert reports that"
        if job.schedules or job.fixed_delay:
            yield f"{job.name} is a scheduled job that {effect}"
        elif job.after:
            yield f"{job.name} follows {', '.join(comes_after(job))} and {effect}"
