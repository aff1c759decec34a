"""Makes an unsuccessful run list its parts again, for `job repair --relist`.

The run keeps its name, and so the idempotency key of each part. It also keeps the names of its
finished parts, which fan_out/listings.py leaves out of the new list.
"""

from msgspec.structs import replace

from tocsin_node.core.model import Extra, Family, Job, Run, RunState, changed
from tocsin_node.core.rules.fan_out import children, listings
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, listing_of, with_parts


def has_list(job: Job, run: Run | None, entry: Entry | None) -> bool:
    """Whether a plain repair would run the parts that an earlier listing has named."""
    if not job.template.is_listed:
        return False
    if run is None:
        return entry is not None and entry.part_count > 0
    return run.stage.family is not None and run.stage.family.has_list


def is_possible(run: Run | None, entry: Entry | None) -> bool:
    """Whether the names of all finished parts are still known, for a run that `has_list`."""
    if run is None or run.state is RunState.SUCCEEDED or run.stage.extra is Extra.AGED_INPUT:
        return entry is not None and entry.kind is not Kind.TOLERATED and not entry.done_count
    family = run.stage.family
    assert family is not None, f"{run.name} has no list"
    return not family.had_succeeded and len(listings.earlier_names(run)) == family.unnamed


def is_outdated(state: State, job: Job, run: Run | None, entry: Entry | None) -> bool:
    """Whether another definition of the listing has produced a run's list."""
    if not has_list(job, run, entry):
        return False
    if run is not None and run.stage.family is not None:
        listed_by = run.stage.family.listed_by or listing_of(state.spec_of(run))
    else:
        listed_by = entry.listed_by if entry else ""
    return listed_by != listing_of(job.spec)


def without_list(run: Run) -> Run:
    """An ended run whose retry begins with its listing."""
    family = run.stage.family
    assert family is not None, f"{run.name} has no list"
    names = enumerate(listings.names_of(run))
    finished = [name for index, name in names if children.is_done(family, index)]
    finished += listings.earlier_names(run)
    origin = replace(run.origin, parts=listings.packed(finished))
    dismissed_count = len(finished) - children.success_count(family)
    blank = Family(1, bytes(1), unnamed=len(finished), unnamed_dismissed=dismissed_count)
    return changed(replace(run, origin=origin), family=blank)


def without_parts(entry: Entry) -> Entry:
    """An entry from which its run is created again from the start."""
    return with_parts(entry, (), 0)
