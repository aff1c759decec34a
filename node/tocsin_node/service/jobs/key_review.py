"""Warns of a definition or edit that would not limit or order each key as its author expects."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice

from tocsin_node.core.model import CONCURRENT, JobSpec, Overlap
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.store.counters import PARAM_PLACEHOLDER, PLACEHOLDER
from tocsin_node.core.store.state import State

RUNS_READ = 1_000


def warnings(state: State, name: str, spec: JobSpec, before: JobSpec | None) -> Iterator[str]:
    if PARAM_PLACEHOLDER in spec.concurrency_key and spec.overlap not in CONCURRENT:
        yield (
            f"with overlap {spec.overlap} it runs one run at a time, whatever their concurrency "
            "keys; to run keys side by side, set overlap to in_order or allow"
        )
    if before is None or _rule(before) == _rule(spec):
        return
    if PLACEHOLDER not in before.concurrency_key and PLACEHOLDER not in spec.concurrency_key:
        return
    names = chain(state.active.get(name, ()), state.pending.get(name, ()))
    runs = [state.runs[each] for each in islice(names, RUNS_READ)]
    own = (run for run in runs if not offboarding.is_withheld(state, run))
    if count := sum(_rule(run.template) != _rule(spec) for run in own):
        more = " or more" if len(runs) == RUNS_READ else ""
        who = "1 unfinished run keeps" if count == 1 else f"{count}{more} unfinished runs keep"
        yield (
            f"{who} an earlier concurrency key or overlap policy, so new runs can overtake them or "
            "run beside them; if that would do harm, trigger no run until they have ended"
        )


def _rule(spec: JobSpec) -> tuple[str, bool]:
    return spec.concurrency_key, spec.overlap is Overlap.IN_ORDER
