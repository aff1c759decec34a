"""Translates a list's parent and filter to SQL.

The SQL only narrows the search. Each row is then checked like a run in memory.
"""

import json
from dataclasses import dataclass

from tocsin_node.admission import Parent
from tocsin_node.core.model import CHILD_MARK, FINAL_STATES, RunState, namespace_of
from tocsin_node.core.store.state import State
from tocsin_node.service._filters import RunFilter, instant_ms
from tocsin_node.service.history._clues import Sql, clues

END = "\x7f"  # sorts after every character of a name
LATEST = 2**62
CLUES_MAX = 16  # terms that are searched for in SQL
AMONG_UIDS = "uid IN (SELECT value FROM json_each(?))"

_TIME_COLUMNS = {"created": "create_ms", "ended": "end_ms", "nominal": "nominal_ms"}
# How the conditions begin that each index can check without reading a row.
_INDEXED = {
    "runs_by_namespace": ("namespace", "is_child"),
    "runs_unsuccessful": ("namespace", "is_child", "state !="),
    "runs_by_job": ("job", "is_child"),
    "runs_by_key": ("job", "key"),
    "runs_by_name": ("name",),
}


@dataclass
class Selection:
    """Conditions on the table `runs`, the index that suits them, and bounds on `create_ms`."""

    index: str
    conditions: tuple[Sql, ...] = ()
    first_ms: int = 0
    last_ms: int = LATEST
    ended_ms: int = 0  # no selected run ended before this time
    job_queries: tuple[Sql, ...] = ()  # each finds at least the jobs of the selected runs

    def add(self, condition: str, *values: object) -> None:
        self.conditions += (Sql(condition, values),)

    def where(self, *, only_indexed: bool = False) -> Sql:
        starts = _INDEXED[self.index] if only_indexed else ""
        used = [each for each in self.conditions if each.text.startswith(starts)]
        text = " AND ".join(f"({each.text})" for each in used)
        return Sql(text, tuple(value for each in used for value in each.values))

    def add_clues(self, wanted: RunFilter) -> None:
        for condition, jobs in map(clues, wanted.terms[:CLUES_MAX]):
            self.conditions += (condition,) if condition else ()
            # A child's definition is its parent's, which may have left the archive.
            if jobs and self.index == "runs_by_namespace" and not wanted.with_children:
                self.job_queries += (jobs,)


def select(state: State, parent: Parent, wanted: RunFilter) -> Selection | None:
    """Returns None if no archived run can match."""
    equal = {term.key: term.value for term in wanted.terms if term.operator == "="}
    job = parent.job or wanted.job
    only = namespace_of(job) or parent.namespace or equal.get("namespace")
    known = [only] if only else {*state.jobs_by_namespace, *state.removed.by_namespace}
    namespaces = [each for each in known if parent.holds(job or f"{each}/")]
    if not namespaces or equal.get("state", RunState.FAILED) not in FINAL_STATES:
        return None
    if wanted.only_snoozed:
        return None
    found = Selection("runs_by_namespace")
    found.add("namespace IN (SELECT value FROM json_each(?))", json.dumps(namespaces))
    children = "1" if equal.get("child") == "true" or {"part", "host"} & {*equal} else "0, 1"
    found.add(f"is_child IN ({children})" if wanted.with_children else "is_child = 0")
    if "state" in equal:
        found.add("state = ?", equal["state"])
    if wanted.key:
        found.add("key = ? AND key != ''", wanted.key)
    if job:
        if not (uids := uids_of(state, job)):
            return None
        found.index = "runs_by_key" if wanted.key else "runs_by_job"
        found.add("job = ?", job)
        found.add(AMONG_UIDS, json.dumps(uids))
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
    elif not is_upper:
        found.ended_ms = max(found.ended_ms, time_ms)
