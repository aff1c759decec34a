"""Batches the events of a subscription with `summary_ms`, so that one run delivers many.

Such a run is a "summary". An event is added to the subscription's newest run if that run has never
been granted. Otherwise the event gets a new run, due `summary_ms` after the newest. A summary is an
ordinary replicated run, so all its events are sent again if its worker dies.
Successes have summaries and intervals of their own, apart from all other events.
"""

from itertools import islice

from msgspec.structs import replace

from tocsin_node.core.model import Event, EventKind, Job, Run, RunState, changed
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.recovery import restores
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State

EVENTS_MAX = 100  # the most events that one summary holds
# Once a subscription has more than `FULL_SUMMARIES_MAX` unfinished runs, one run holds at most
# `EVENTS_MAX_BEHIND` events. That bounds the memory used while its notifications cannot be
# delivered.
FULL_SUMMARIES_MAX = 100
EVENTS_MAX_BEHIND = 10
ERROR_CHARS_MAX = 200  # the longest error message kept for each event in a summary
LABEL_CHARS = 200  # a summary holds fewer events if their labels and descriptions average more
# How many of a subscription's newest runs `_newest` searches for a run that has an event. A run
# that a user triggered to test the subscription has no event.
_SEARCHED_MAX = 10


def join(state: State, subscription: Job, event: Event) -> bool:
    """Adds an event to the subscription's newest run, and returns whether that was possible.

    The run must have room, use the subscription's current definition, and never have been granted.
    """
    run = _newest(state, subscription, event)
    if run is None or run.event is None or run.version != subscription.version:
        return False
    if run.state is not RunState.PENDING or run.last_token or offboarding.is_apart(state, run):
        return False
    if restores.separates(state, run.create_time_ms, state.time_ms):
        return False
    own = state.run_indexes[subscription.name]
    successes = state.successes.counts[subscription.name]
    others = len(own.pending) + len(own.active) - successes
    behind = (successes if event.is_success else others) > FULL_SUMMARIES_MAX
    events = run.event.events or (_brief(run.event),)
    events_max = EVENTS_MAX_BEHIND if behind else EVENTS_MAX
    if len(events) >= events_max:
        return False
    if event.label_chars and sum(each.label_chars for each in events) > events_max * LABEL_CHARS:
        return False
    # Put this run's own name in the summary event. A worker too old to understand summaries then
    # still sends a message that names the run, where the user can find the events.
    summary = Event(EventKind.SUMMARY, run.job, run.uid, run.name, event.index, event.time_ms)
    origin = replace(run.origin, event=replace(summary, events=(*events, _brief(event))))
    put_run(state, changed(replace(run, origin=origin), revision=state.index))
    return True


def due_ms(state: State, subscription: Job, event: Event, interval_ms: int) -> int:
    """When a new run of the subscription is due."""
    run = _newest(state, subscription, event)
    if run is None:
        if subscription.name in state.successes.subscriptions and not event.is_success:
            return state.time_ms  # The evicted run may have been a success.
        # If the previous run was evicted, count from its end, because its due time is unknown.
        ends = (last.end_time_ms for last in state.last_runs.get(subscription.name, ()))
        return max(state.time_ms, max(ends, default=-interval_ms) + interval_ms)
    # If the subscription's newest run could not take the event but is not due yet, make the new run
    # due at the same time, or one interval from now if that is sooner.
    if run.due_time_ms > state.time_ms:
        return min(run.due_time_ms, state.time_ms + interval_ms)
    return max(state.time_ms, run.due_time_ms + interval_ms)


def _newest(state: State, subscription: Job, event: Event) -> Run | None:
    own = state.run_indexes.get(subscription.name)
    runs = map(state.runs.__getitem__, reversed(own.runs if own else ()))
    similar = (run for run in runs if not run.event or run.event.is_success == event.is_success)
    return next((run for run in islice(similar, _SEARCHED_MAX) if run.event), None)


def _brief(event: Event) -> Event:
    if event.output:  # The start of the last line, so that no URL loses its scheme.
        line = event.output.rstrip("\r\n ").rpartition("\n")[2]
        return replace(event, output=line[:ERROR_CHARS_MAX])
    return replace(event, error_message=event.error_message.rstrip("\r\n ")[-ERROR_CHARS_MAX:])
