"""Carries the events of other shards to the subscriptions to all namespaces, which are at home.

Home copies those subscriptions to every shard (see copies.py). A shard selects events for a copy as
for its own subscriptions, and queues them in its outbox in the entry that causes them. Its leader
sends them to home, which skips the positions that it has already received. Only then are they
removed from the outbox, so each event is delivered once, whichever leader changes.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from tocsin_node.core.command import ConfirmRelayed, RelayEvents
from tocsin_node.core.model import ALL_WATCHERS, Job
from tocsin_node.core.relay import Relayed
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules import notifications
from tocsin_node.core.store.state import State


def originals(state: State) -> list[Job]:
    """The records that home must copy. There are none in another shard, or without shards."""
    names = state.access.all_watchers if state.sharding.is_sharded else ()
    return [state.jobs[name] for name in names]


def rows(state: State) -> Mapping[str, Job]:
    """The subscriptions to all namespaces, without their payloads, which can hold secrets."""
    names = state.subscriptions.get(ALL_WATCHERS, ())
    return {name: replace(state.subscription(name), payload=b"") for name in names}


def receive(state: State, command: RelayEvents) -> Result:
    """Delivers a shard's events, even to a subscription that was paused after they happened."""
    received = state.relay.received
    for each in command.events:
        if each.position <= received.get(command.shard, (0, 0)):
            continue
        received[command.shard] = each.position
        job = state.job(each.subscription)
        if job is None or job.uid != each.uid or job.name not in state.access.all_watchers:
            continue
        if each.event is None:
            notifications.count_dropped(state, job.name, each.dropped_count)
        else:
            notifications.deliver_relayed(state, job, each.event)
    return Applied()


def confirm(state: State, command: ConfirmRelayed) -> Result:
    """Removes what home has received, and queues the counts of the events that had no room."""
    relay = state.relay
    while relay.outbox and relay.outbox[0].position <= command.position:
        relay.outbox.popleft()
    for name in sorted(relay.dropped):
        state.entry_events += 1
        position, uid = (state.index, state.entry_events), relay.copies[name].uid
        relay.outbox.append(Relayed(position, name, uid, None, relay.dropped.pop(name)))
    return Applied()
