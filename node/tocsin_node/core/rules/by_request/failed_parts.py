"""Finds the failed parts of a parent that is still running, and retries them.

A parent ends only with its last child. One slow or hanging part must neither hide the failure of
another nor delay its repair. Nothing is stored for this, because the parent's tally already counts
its failed children.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from tocsin_node.core import endings, schemas
from tocsin_node.core.model import Family, Run, RunState, changed
from tocsin_node.core.rules.by_request import restarts
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.undone_work import undone_runs
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State


def is_failing(parent: Run) -> bool:
    """Whether a run continues although more of its parts have failed than it tolerates."""
    fan_out, family = parent.template.fan_out, parent.stage.family
    if fan_out is None or family is None:
        return False
    is_running = parent.state is RunState.LEASED and not parent.cancel_requested
    return is_running and family.failed > fan_out.tolerate


def stored(state: State, parent: Run) -> Iterator[Run]:
    """Yields the children that a started parent counts as failed, unless they were evicted."""
    for name in state.families.children.get(parent.name, ()):
        if _is_counted(parent, state.runs[name]):
            yield state.runs[name]


def _is_counted(parent: Run, child: Run) -> bool:
    family = parent.stage.family
    if family is None or child.state is not RunState.FAILED:
        return False
    is_from_this_start = child.end_index >= parent.last_token
    return is_from_this_start and not children.is_done(family, child.part_index)


def can_retry_early(state: State, parent: Run) -> bool:
    """Whether a started parent's failed parts can be retried before it ends.

    A parent that has stopped would cancel them again. A host's child may have covered the times of
    other parents, so only a retry of the whole run can take it.
    """
    if state.schema < schemas.RETRIES_PARTS_EARLY or parent.cancel_requested:
        return False
    return not (parent.template.is_each_host or children.why_stopped(state, parent))


def retry(state: State, child: Run) -> bool:
    """Retries a failed part beside its running siblings. Returns False if it is no such part."""
    parent = None if child.origin.child is None else children.awaiting(state, child)
    if parent is None or parent.state is not RunState.LEASED:
        return False
    if not (_is_counted(parent, child) and can_retry_early(state, parent)):
        return False
    undone_runs.add_failed_part(state, child)
    parent = state.runs[parent.name]
    assert parent.stage.family is not None, f"{parent.name} has not started"
    family = _without_failure(parent.stage.family, child.part_name)
    put_run(state, changed(parent, family=family, revision=state.index))
    restarts.retry(state, child)
    return True


def _without_failure(family: Family, part: str) -> Family:
    if endings.names_part(family.problem, family.blamed, part):
        family = replace(family, problem="", blamed=None)
    return replace(
        family,
        failed=family.failed - 1,
        unfinished=family.unfinished + 1,
        failed_names=tuple(name for name in family.failed_names if name != part),
    )
