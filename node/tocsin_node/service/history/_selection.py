"""Translates a list's parent and filter to SQL.

The SQL only narrows the search. Each row is then checked like a run in memory.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field

from tocsin_node.admission import Parent
from tocsin_node.core.model import CHILD_MARK, FINAL_STATES, RunState, namespace_of
from tocsin_node.core.store.state import State
from tocsin_node.service._filters import RunFilter, full_job_name, instant_ms

END = "\x7f"  # sorts after every character of a name
LATEST = 2**62
AMONG_UIDS = "uid IN (SELECT value FROM json_each(?))"

_TIME_COLUMNS = {"created": "create_ms", "ended": "end_ms", "nominal": "nominal_ms"}


@dataclass
class Selection:
    """Conditions on the table `runs`, the index that suits them, and bounds on `create_ms`."""

    index: str
    conditions: list[str] = field(default_factory=list)
    values: list[object] = field(default_factory=list)
    first_ms: int = 0
    last_ms: int = LATEST

    def add(self, condition: str, *values: object) -> None:
        self.conditions.append(condition)
        self.values += values

    @property
    def where(self) -> str:
        return " AND ".join(self.conditions)


def select(state: State, parent: Parent, wanted: RunFilter) -> Selection | None:
    """Returns None if no archived run can match."""
    equal = {term.key: term.value for term in wanted.terms if term.operator == "="}
    job = parent.job or full_job_name(equal.get("job", ""))
    only = namespace_of(job) or parent.namespace or equal.get("namespace")
    known = [only] if only else {*state.jobs_by_namespace, *state.removed.by_namespace}
    namespaces = [each for each in known if parent.holds(job or f"{each}/")]
    if not namespaces or equal.get("state", RunState.FAILED) not in FINAL_STATES:
        return None
    found = Selection("runs_by_namespace")
    found.add("namespace IN (SELECT value FROM json_each(?))", json.dumps(namespaces))
    found.add("is_child IN (0, 1)" if wanted.with_children else "is_child = 0")
    if "state" in equal:
        found.add("state = ?", equal["state"])
    if wanted.key:
        found.add("key = ? AND key != ''", wanted.key)
    if job:
        if not (uids := uids_of(state, job)):
            return None
        found.index = "runs_by_key" if wanted.key else "runs_by_job"
        found.add(f"job = ? AND {AMONG_UIDS}", job, json.dumps(uids))
    if equal.get("state", RunState.SUCCEEDED) != RunState.SUCCEEDED and not (job and wanted.key):
        found.index = "runs_unsuccessful"
        found.add("state != 'SUCCEEDED'")
    if wanted.parent:
        found.index, prefix = "runs_by_name", wanted.parent + CHILD_MARK
        found.add("name BETWEEN ? AND ?", prefix, prefix + END)
    for term in wanted.terms:
        if term.key in _TIME_COLUMNS and (time_ms := instant_ms(term.value)) is not None:
            _bound(found, term.key, time_ms, is_upper=term.operator.startswith("<"))
    return found


def uids_of(state: State, job: str) -> list[int]:
    """The jobs of this name whose archived runs can be read."""
    live = state.job(job)
    return [each.uid for each in (*state.removed.of(job), live) if each is not None]


def _bound(found: Selection, key: str, time_ms: int, *, is_upper: bool) -> None:
    # The unary plus makes SQLite seek by the page's own bounds, which are tighter.
    found.add(f"+{_TIME_COLUMNS[key]} {'<=' if is_upper else '>='} ?", time_ms)
    if is_upper and key != "nominal":  # A run is created before it ends.
        found.last_ms = min(found.last_ms, time_ms)
    elif not is_upper and key != "ended":  # It is not created before its nominal time.
        found.first_ms = max(found.first_ms, time_ms)
