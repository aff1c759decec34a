"""Keeps the day of accepted work when its job's definition changes.

A day follows from a time and a `DayRule`. While work has the rule of its definition, it stores
none, so an ordinary run costs nothing here. It stores its rule just before the two would differ:

    a run              when it takes another definition
    a row of the list  when it is made from such a run, and when its job is edited or deleted
    a skipped time     never, because the ledger names the definition that skipped it

A run that is created later for the same time takes the rule from there.
"""

from msgspec.structs import replace

from tocsin_node.core import dates, schemas
from tocsin_node.core.model import DayRule, Job, JobSpec, Run, utc_name
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry


def kept(state: State, old: Run, run: Run) -> Run:
    """A run that has just taken another definition, with the day that it had as `old`."""
    return with_rule(state, run, dates.rule_of_run(old))


def with_rule(state: State, run: Run, rule: DayRule | None) -> Run:
    """A run whose day follows from a rule. None stands for that of the run's definition."""
    if rule is None or state.schema < schemas.KEEPS_DAYS:
        return run
    time_ms = dates.time_of(run)
    stored = _unless_implied(rule, run.template, time_ms, time_ms)
    if stored == run.origin.day_rule:
        return run
    return replace(run, origin=replace(run.origin, day_rule=stored))


def recorded(state: State, run: Run, entry: Entry) -> Entry:
    """A run's undone work with the run's day."""
    if state.schema < schemas.KEEPS_DAYS or entry.period is None:
        return entry
    spec = state.jobs[run.job].template
    if state.jobs[run.job].deleted:
        return of_entry(entry, dates.rule_of_run(run))  # The job may return with any definition.
    rule = _unless_implied(dates.rule_of_run(run), spec, *entry.bounds_ms)
    return replace(entry, day_rule=rule)


def of_entry(entry: Entry, rule: DayRule) -> Entry:
    """Undone work whose times keep a rule that its job is about to lose."""
    if entry.day_rule is not None or entry.period is None or entry.is_count:
        return entry
    return replace(entry, day_rule=dates.narrowed(rule, *entry.bounds_ms))


def of_stored_run(state: State, job: str, time_ms: int) -> DayRule | None:
    """The rule of the run that a job's schedule created for a time, if that is still stored."""
    run = state.runs.get(f"{job}/{utc_name(time_ms)}")
    return None if run is None else dates.rule_of_run(run)


def of_ledger(state: State, job: Job, time_ms: int) -> DayRule | None:
    """The rule of the definition that decided a time, if the ledger still has that time."""
    decided = state.ledger[job.name].range_at(time_ms)
    if decided is None or (job.name, decided.version) not in state.versions:
        return None
    return dates.rule_of(state.definition(job.name, decided.version))


def _unless_implied(rule: DayRule, spec: JobSpec, from_ms: int, to_ms: int) -> DayRule | None:
    own = dates.narrowed(rule, from_ms, to_ms)
    return None if own == dates.narrowed(dates.rule_of(spec), from_ms, to_ms) else own
