"""Forwards events to the home shard, which stores the subscriptions that watch all namespaces.

The home shard copies those subscriptions to every other shard (see copies.py). When an event on
another shard matches a copy, the log entry that causes the event adds it to that shard's outbox.
The shard's leader sends the outbox to the home shard, which skips any events that it has already
received. An event leaves the outbox only after the home shard has it, so each is delivered once,
even if either shard changes its leader.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from tocsin_node.core.command import ConfirmRelayed, RelayEvents
from tocsin_node.core.model import ALL_WATCHERS, Job
from tocsin_node.core.relay import Relayed
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.events import notifications
from tocsin_node.core.store.state import State


def originals(state: State) -> list[Job]:
    """Returns the subscriptions to all namespaces, which the home shard copies to other shards.

    The list is empty on any other shard, and in a cluster without shards.
    """
    names = state.access.all_watchers if state.sharding.is_sharded else ()
    return [state.jobs[name] for name in names]


def rows(state: State) -> Mapping[str, Job]:
    """The subscriptions to all namespaces, without their payloads, which can hold secrets."""
    names = state.subscriptions.get(ALL_WATCHERS, ())
    return {name: replace(state.subscription(name), payload=b"") for name in names}


def receive(state: State, command: RelayEvents) -> Result:
    """Delivers the events that another shard has forwarded, skipping those already received.

    An event is delivered even if its subscription was paused after the event happened.
    """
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
    """Removes from this shard's outbox the events that the home shard has received.

    If events were dropped because the outbox was full, their count for each subscription is then
    added to the outbox, so that the home shard can record it.
    """
    relay = state.relay
    while relay.outbox and relay.outbox[0].position <= command.position:
        relay.remove_oldest()
    for name in sorted(relay.dropped):
        state.entry_events += 1
        position, uid = (state.index, state.entry_events), relay.copies[name].uid
        relay.append(Relayed(position, name, uid, None, relay.dropped.pop(name)))
    return Applied()
