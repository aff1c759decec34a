"""What each field of a job definition means to the caches and fast paths that group jobs.

Every field of `JobSpec` needs a row. Rules read this table, so changing the traits of a released
field changes how old log entries replay.
"""

import enum
from collections.abc import Callable
from operator import attrgetter

from tocsin_node.core.model import JobSpec


class Trait(enum.Flag):
    NONE = 0
    # The field affects what a run does. After such a field is edited, new occurrences are not
    # merged into a run of the old definition, and a run that switches definitions loses its
    # checkpoint.
    EXECUTION = enum.auto()
    # The field refers to other stored objects, so the job is checked and indexed on its own, not in
    # a batch.
    LINK = enum.auto()
    # The field holds names that are relative to the job's namespace, so the result of validating it
    # cannot be cached.
    RELATIVE = enum.auto()
    # The field delays or excludes occurrences, so two jobs with the same schedules can have
    # different next times. The leader must therefore plan each such job separately.
    OWN_PLAN = enum.auto()
    # The field can keep a due run from starting, for a reason that the dispatcher cannot see before
    # the run exists. Such a run is therefore never granted in the log entry that creates it.
    GATE = enum.auto()


TRAITS = {
    "handler": Trait.EXECUTION,
    "payload": Trait.EXECUTION,
    "content_type": Trait.EXECUTION,
    "queue": Trait.EXECUTION,
    "schedules": Trait.NONE,
    "overlap": Trait.NONE,
    "misfire": Trait.NONE,
    "misfire_grace_ms": Trait.NONE,
    "catchup_limit": Trait.NONE,
    "jitter_ms": Trait.OWN_PLAN,
    "retry": Trait.EXECUTION,
    "lease_duration_ms": Trait.EXECUTION,
    "attempt_timeout_ms": Trait.EXECUTION,
    "priority": Trait.EXECUTION,
    "labels": Trait.EXECUTION,
    "start_deadline_ms": Trait.EXECUTION,
    "max_runs": Trait.NONE,
    "max_concurrent_runs": Trait.EXECUTION,
    "concurrency_key": Trait.EXECUTION,
    "max_concurrent_per_key": Trait.EXECUTION,
    "after": Trait.EXECUTION | Trait.LINK,
    "must_succeed_within_ms": Trait.EXECUTION,
    "exclusions": Trait.LINK | Trait.RELATIVE | Trait.OWN_PLAN,
    "on_excluded": Trait.NONE,
    "calendars": Trait.NONE,
    "notify": Trait.EXECUTION | Trait.LINK | Trait.RELATIVE,
    "description": Trait.NONE,
    "keep_runs": Trait.NONE,
    "uncounted_drains": Trait.EXECUTION,
    "finish_within_ms": Trait.NONE,
    "pause_after_failures": Trait.NONE,
    "start_paused": Trait.LINK,
    "needs": Trait.EXECUTION | Trait.LINK | Trait.RELATIVE | Trait.GATE,
    "needs_timeout_ms": Trait.NONE,
    "params": Trait.EXECUTION,
    "fan_out": Trait.EXECUTION | Trait.GATE,
    "fixed_delay_ms": Trait.LINK,
    "hold_key": Trait.NONE,
    "latest_only": Trait.NONE,
    "inferred": Trait.NONE,
    "day_zone": Trait.NONE,
    "merges_days": Trait.OWN_PLAN,
    "rate": Trait.GATE,  # The job's current rate applies to all its runs.
}


def _values(trait: Trait) -> Callable[[JobSpec], object]:
    return attrgetter(*(name for name, traits in TRAITS.items() if trait in traits))


def _is_set(trait: Trait) -> Callable[[JobSpec], bool]:
    """Returns a function that tests whether a definition sets any field with this trait."""
    values = _values(trait)
    defaults = values(JobSpec(""))
    return lambda spec: values(spec) != defaults


has_links = _is_set(Trait.LINK)
has_relative_names = _is_set(Trait.RELATIVE)
has_own_plan = _is_set(Trait.OWN_PLAN)
has_gates = _is_set(Trait.GATE)
_execution = _values(Trait.EXECUTION)


def same_execution(one: JobSpec, other: JobSpec) -> bool:
    """Whether two definitions agree in every field that affects what a run does."""
    return one is other or _execution(one) == _execution(other)


def same_for_runs(one: JobSpec, other: JobSpec) -> bool:
    """Whether an edit from one definition to the other changes nothing for unfinished runs."""
    return same_execution(one, other) and _conditions(one) == _conditions(other)


_conditions = attrgetter("overlap", "finish_within_ms", "exclusions", "on_excluded")
