"""The rule of the event `succeeded`, as a check of the log entry that a state has just applied."""

import json

from tocsin_node.core.model import EventKind, RunState, namespace_of


def result_of(output):
    return json.dumps({"exit_code": 0, "output": output}).encode()


def check_entry(state):
    """Each success reaches each subscription once or is counted as dropped. Returns how many."""
    sent = [(each.subscription, each.event) for each in state.relay.outbox if each.event]
    # One entry can add an event to a delivery, cancel that delivery and evict it.
    evicted = {run.name: run for run in state.ended if run.name not in state.runs}
    for run in filter(None, (state.changed_runs | evicted).values()):
        events = (run.event.events or [run.event]) if run.event else ()
        assert len({each.kind is EventKind.SUCCEEDED for each in events}) < 2, f"{run} is mixed"
        sent += [(run.job, each) for each in events]
    sent = [(n, e) for n, e in sent if e.kind is EventKind.SUCCEEDED and e.index == state.index]
    if state.edits or state.access.offboarded or state.moves.halted:
        return 0  # What applied to a run depends on its place in the entry, or on its team.
    names = {name for each in state.subscriptions.values() for name in each}
    for subscription in map(state.subscription, names):
        name, notify = subscription.name, subscription.template.notify
        dropped = state.dropped_events.get(name)
        is_full = name in state.relay.dropped or (dropped and dropped.index == state.index)
        for run in state.ended:
            got = [event for to, event in sent if (to, event.run) == (name, run.name)]
            # Under schema 9, one entry can end a parent twice.
            ends = (each for each in state.ended if each.name == run.name)
            counts = set().union(*(_expected(state, subscription, each) for each in ends))
            counts |= {0} if is_full else set()
            assert len(got) in counts, f"{name} got {len(got)} successes of {run.name}"
            assert notify.include_output or not any(e.output for e in got), f"{name} got output"
    return len(sent)


def _expected(state, subscription, run):
    notify, job = subscription.template.notify, state.job(run.job)
    is_near = notify.all_namespaces or namespace_of(run.job) == namespace_of(subscription.name)
    if not (is_near and run.job in (notify.jobs or [run.job])) or subscription.paused:
        return {0}
    if run.state is not RunState.SUCCEEDED or EventKind.SUCCEEDED not in notify.events:
        return {0}
    if job is None or job.template.notify or run.origin.child:
        return {0}
    if not set(notify.labels) <= set(job.template.labels):
        return {0}
    if notify.only_with_output:
        return {0, 1} if run.is_parent else {int(b'"output": "printed' in run.result)}
    return {1}
