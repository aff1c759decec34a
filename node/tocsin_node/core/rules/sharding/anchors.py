"""Keeps all namespaces that use a queue with a concurrency or rate limit in one shard.

That shard sees all the queue's grants, so it can enforce the limit alone. The home shard picks one
namespace as the queue's "anchor", and copies that choice to all shards. Only the shard that owns
the anchor lets a further namespace use the queue, so the limit moves along with the anchor.

To choose an anchor, the home shard first closes the queue, so that no further namespace can start
using it. Once every shard has applied that, each shard's list of namespaces that use the queue can
only shrink. The home shard then reads the lists, picks the anchor and opens the queue again.
"""

from collections import deque
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from tocsin_node.core import command as c
from tocsin_node.core.model import ScopeKind, namespace_of
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.sharding import fence_ties, ownership
from tocsin_node.core.sharding import HOME, Anchor
from tocsin_node.core.store.state import State


def users(state: State, queues: Iterable[str]) -> dict[str, set[str]]:
    """Maps each queue to this shard's namespaces that have a job or an unfinished run in it."""
    found: dict[str, set[str]] = {queue: set() for queue in queues}
    deque(find_users(state, found), maxlen=0)
    return found


def find_users(state: State, found: dict[str, set[str]]) -> Iterator[None]:
    """For each queue in `found`, adds the namespaces with a job or an unfinished run in it.

    Yields after each short step, so that the caller can let other tasks run.
    """
    for queue, names in found.items():
        names.update(state.links.queue_jobs.get(queue, ()))
        yield
    # A run can be in a different queue from its job only if it belongs to an older version of the
    # job. So scan the runs only if an older version used one of these queues.
    for past in list(state.versions.each()) if found else ():
        if past.spec.queue in found:
            for run in map(state.runs.get, [*state.unfinished(), *state.families.started]):
                if run is not None and run.template.queue in found:
                    found[run.template.queue].add(namespace_of(run.job))
                yield
            break
        yield
    # Leave out namespaces that have moved to another shard but whose data is not deleted yet.
    for queue, names in found.items():
        found[queue] = set(filter(state.sharding.holds, names))
        yield


def is_limited(state: State, queue: str) -> bool:
    gate = state.gates.get((ScopeKind.QUEUE, queue))
    return gate is not None and bool(gate.max_held or gate.rate_runs)


def use_refusal(state: State, namespace: str, queue: str) -> Rejected | None:
    """Why a namespace of this shard cannot put a job or a run into a queue."""
    anchor = state.sharding.anchors.get(queue)
    if anchor is None or namespace in state.links.queue_jobs.get(queue, ()):
        return None
    if anchor.closed_index or not anchor.namespace:
        message = f"the limit of queue {queue} is being assigned to a shard; retry"
        return Rejected(Reason.NAMESPACE_MOVING, message, {"namespace": namespace, "queue": queue})
    refused = ownership.refusal(state, anchor.namespace)
    if refused is None or refused.reason is Reason.NAMESPACE_MOVING:
        return refused
    problem = f"queue {queue} has a limit, and namespaces of two shards would use it"
    return fence_ties.tie_refusal(problem, namespace, int(refused.detail.get("shard", HOME)))


def gate_refusal(state: State, command: c.Command) -> Rejected | None:
    """Rejects a change to a queue's settings that this shard may not make now.

    Only the home shard may change a queue. Before the queue gets its first limit, it must have an
    open `Anchor`, the record that decides which shard may use the queue.
    """
    if not isinstance(command, c.SetGate | c.PauseGate | c.DeleteGate):
        return None
    if command.kind is not ScopeKind.QUEUE:
        return None
    if state.sharding.shard_id != HOME:
        if isinstance(command, c.PauseGate) and command.until_ms and not command.paused:
            # Any shard may end a pause that has expired, so that the pause ends even while the home
            # shard is down.
            return None
        return not_home(command.name)
    if isinstance(command, c.SetGate) and (command.max_held or command.rate_runs):
        anchor = state.sharding.anchors.get(command.name)
        is_open = anchor is not None and not anchor.closed_index
        if not (is_open or is_limited(state, command.name) or state.requests.find(command.request)):
            return _changed(command.name)
    return None


def gate_changed(state: State, command: c.SetGate | c.DeleteGate) -> None:
    """Drops the anchor of a queue that no longer has a limit."""
    if command.kind is ScopeKind.QUEUE and not is_limited(state, command.name):
        state.sharding.drop_anchor(command.name)


def anchor_all(state: State) -> None:
    """Gives each queue that has a limit an `Anchor`, which ties the queue to one namespace.

    Call this while the home shard is still the only shard.
    """
    queues = [name for kind, name in state.gates if kind is ScopeKind.QUEUE]
    for queue, names in users(state, (name for name in queues if is_limited(state, name))).items():
        state.sharding.put(Anchor(queue, min(names, default="")))


def close_queue(state: State, command: c.CloseQueue) -> Result:
    """Closes a queue to new namespaces. Returns the log index to pass back in `OpenQueue`."""
    if state.sharding.shard_id != HOME:
        return not_home(command.queue)
    anchor = state.sharding.anchors.get(command.queue, Anchor(command.queue, ""))
    state.sharding.put(replace(anchor, closed_index=state.index))
    return Applied(state.index)


def open_queue(state: State, command: c.OpenQueue) -> Result:
    if state.sharding.shard_id != HOME:
        return not_home(command.queue)
    sharding, queue = state.sharding, command.queue
    anchor = sharding.anchors.get(queue)
    if anchor is None or anchor.closed_index != command.closed_index:
        return _changed(queue)
    if command.namespace is not None and anchor.closed_index:
        sharding.put(Anchor(queue, command.namespace))
    elif is_limited(state, queue):
        sharding.put(Anchor(queue, anchor.namespace))
    else:
        sharding.drop_anchor(queue)
    return Applied()


def not_home(queue: str) -> Rejected:
    message = f"only shard {HOME} can change queue {queue}"
    return Rejected(Reason.WRONG_SHARD, message, {"queue": queue, "shard": str(HOME)})


def _changed(queue: str) -> Rejected:
    return Rejected(Reason.STALE_PLAN, f"queue {queue} was changed concurrently; retry")
