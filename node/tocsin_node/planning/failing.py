"""Finds the running parents that have failed parts, for the list of undone work.

core/rules/by_request/failed_parts.py has the reason. undone.py makes a row of each.
"""

from tocsin_node.core.model import CHILD_MARK, Run, namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.by_request import failed_parts
from tocsin_node.core.store.state import State


def jobs(state: State, namespace: str = "") -> list[str]:
    """The jobs that may have such a parent. A name can occur twice."""
    started = map(state.runs.__getitem__, state.families.started)
    names = [run.job for run in started if failed_parts.is_failing(run)]
    return [name for name in names if namespace in ("", namespace_of(name))]


def parents(state: State, job: str) -> list[Run]:
    """A job's failing parents. Those from before an offboarding are listed once they end."""
    own = state.run_indexes.get(job)
    if own is None or own.children is None:
        return []
    # A job with parts has few active runs, unless an edit has just given it the parts.
    started = state.families.started
    fewer, more = sorted((started, own.active), key=len)
    runs = (state.runs[name] for name in fewer if name in more)
    failing = filter(failed_parts.is_failing, runs)
    return [run for run in failing if not offboarding.is_earlier(state, run)]


def since_ms(state: State, parent: Run) -> int:
    """When the first of a parent's failed parts ended. If that is not known, when it started."""
    family = parent.stage.family
    assert family is not None, f"{parent.name} has not started"
    for name in family.failed_names:
        if (child := state.runs.get(parent.name + CHILD_MARK + name)) is not None:
            return child.end_time_ms or 0
    return family.start_time_ms


def part_names(state: State, parent: Run) -> tuple[str, ...]:
    """The sorted names of a parent's failed parts. It may lack some whose runs were evicted."""
    first = parent.stage.family.failed_names if parent.stage.family else ()
    return tuple(sorted({*first, *(run.part_name for run in failed_parts.stored(state, parent))}))
