"""Finds the namespaces that must share a shard, and rejects writes that would tie two shards.

Namespaces are tied by `after` and `needs`, by a queue with a limit (see anchors.py), and by fences
(see fence_ties.py). Calendars, subscriptions and concurrency keys create no ties.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator

from tocsin_node.core import command as c
from tocsin_node.core.model import JobSpec, namespace_of
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules.pipelines import reruns
from tocsin_node.core.rules.sharding import anchors, fence_ties, ownership
from tocsin_node.core.rules.sharding.fence_ties import Tie
from tocsin_node.core.sharding import HOME
from tocsin_node.core.store.links import foreign_jobs
from tocsin_node.core.store.state import State


class Ties:
    """The ties between this shard's namespaces. Iterate `scan` to its end before querying them."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._neighbours: dict[str, list[tuple[str, str]]] = defaultdict(list)

    @classmethod
    def scanned(cls, state: State) -> Ties:
        """Returns a `Ties` whose scan is complete. Other tasks cannot run during the scan."""
        ties = cls(state)
        deque(ties.scan(), maxlen=0)
        return ties

    def scan(self) -> Iterator[None]:
        """Finds the ties, yielding after each short step so that other tasks can run.

        The state may change between steps. Any tie that exists throughout the scan is found.
        """
        for tie in _ties(self._state):
            if tie is not None:
                self._neighbours[tie.one].append((tie.other, tie.reason))
                self._neighbours[tie.other].append((tie.one, tie.reason))
            yield

    def tied(self, namespaces: Iterable[str]) -> dict[str, str]:
        """Returns the given namespaces, plus all others in this shard that must move with them.

        Returns:
            For each namespace, why it was added. The reason is empty for those that were given.
        """
        found = dict.fromkeys(namespaces, "")
        queue = deque(found)
        while queue:
            for other, reason in sorted(self._neighbours.get(queue.popleft(), ())):
                if other not in found:
                    found[other] = reason
                    queue.append(other)
        # Leave out tied namespaces that this shard does not have. For example, a namespace that was
        # granted a fence prefix may have no shard yet. It will later be assigned to the shard of
        # the namespaces that it is tied to.
        holds = self._state.sharding.holds
        return {name: why for name, why in found.items() if not why or holds(name)}

    def groups(self, namespaces: Iterable[str]) -> Iterator[dict[str, str]]:
        """Yields each group of namespaces that must move together, with the reason for each tie."""
        seen = set[str]()
        for namespace in namespaces:
            if namespace not in seen:
                group = self.tied([namespace])
                seen.update(group)
                yield group


def _ties(state: State) -> Iterator[Tie | None]:
    """Yields every tie between this shard's namespaces.

    Also yields None at intervals, so that the caller can let other tasks run. The state may change
    at any yield.
    """
    for one, other in list(state.links.pairs):
        yield Tie(one, other, f"a job of {one} depends on a job of {other}")
    # A backfill or repair has a `Rerun` record, which moves between shards with the first job that
    # it lists. The runs of its other jobs read that record until they end, so their namespaces must
    # stay in the same shard until then.
    for rerun in list(state.reruns.values()):
        first, kind = rerun.jobs[0].job, "repair" if rerun.is_repair else "backfill"
        for job in (part.job for part in rerun.jobs):
            one, other = namespace_of(first), namespace_of(job)
            if one != other and (
                rerun.id in state.wide_active or any(reruns.unfinished(state, rerun.id, job))
            ):
                yield Tie(one, other, f"a {kind} of {first} also runs {job}")
        yield None
    hubs = {queue: anchor.namespace for queue, anchor in state.sharding.anchors.items()}
    by_queue: dict[str, set[str]] = {queue: set() for queue in hubs}
    yield from anchors.find_users(state, by_queue)
    for queue, users in by_queue.items():
        hub = hubs[queue]
        hub = hub if hub and state.sharding.holds(hub) else min(users, default="")
        for user in users:
            yield Tie(hub, user, f"{hub} and {user} share the limit of queue {queue}")
    yield from fence_ties.ties(state)


def shard_for(
    state: State, namespace: str, upstream: Iterable[str] = (), queues: Iterable[str] = ()
) -> int | None:
    """The shard that a new namespace must join because of its first jobs; None if any will do.

    Call this only on the home shard. It ignores fence prefixes, which `PlaceNamespace` checks.

    Args:
        upstream: the namespaces of the jobs that the new jobs run after or need.
        queues: the queues that the new jobs use. The queues granted to the namespace count too.
    """
    used = (*queues, *state.access.policy(namespace).queues)
    hubs = (each.namespace for each in map(state.sharding.anchors.get, used) if each is not None)
    for other in (*upstream, *hubs):
        if other not in ("", namespace) and (shard := fence_ties.located(state, other)) is not None:
            return shard
    return None


def job_refusal(state: State, name: str, spec: JobSpec) -> Rejected | None:
    """Why this shard cannot store a job definition; None if it can.

    It cannot if the job's upstream jobs, or the limit on the job's queue, belong to another shard
    or are moving.
    """
    if not state.sharding.is_sharded:
        return None
    for job in foreign_jobs(name, spec):
        if (refused := ownership.refusal(state, namespace_of(job))) is not None:
            is_moving = refused.reason is Reason.NAMESPACE_MOVING
            return refused if is_moving else _other_shard(state, name, job)
    return anchors.use_refusal(state, namespace_of(name), spec.queue)


def _other_shard(state: State, name: str, job: str) -> Rejected:
    here, shard = state.sharding.shard_id, state.sharding.hint(namespace_of(job))
    if shard is None or shard == here:
        problem = f"{name} depends on {job}, which does not exist or is in another shard"
        return fence_ties.tie_refusal(problem, namespace_of(job), here)
    problem = f"{name} is in shard {here} and depends on {job} in shard {shard}"
    return fence_ties.tie_refusal(problem, namespace_of(name), shard)


def is_settled_by_writing(state: State, name: str, rejected: Rejected) -> bool:
    """Whether a dry run should ignore a refusal, because a real write would not get it.

    Before a real write, an unused limited queue is assigned to the writer's shard, and a new
    namespace is assigned to the shard that it is tied to. A dry run does neither.
    """
    if rejected.reason is Reason.NAMESPACE_MOVING:
        return "queue" in rejected.detail
    return (
        rejected.reason is Reason.SHARDS_TIED
        and state.sharding.shard_id == HOME
        and fence_ties.located(state, namespace_of(name)) is None
    )


def batch_refusal(state: State, command: c.Command) -> Rejected | None:
    """Rejects a whole batch with a retryable error if one of its jobs must wait for a move.

    Otherwise that job's temporary refusal would be stored as the request's final result.
    """
    jobs: Iterable[tuple[str, JobSpec]] = ()
    if isinstance(command, c.ApplyJobs):
        jobs = ((item.name, item.spec) for item in command.items if not isinstance(item, str))
    elif isinstance(command, c.CreateJobs) and state.sharding.anchors:
        specs, numbers = list(map(state.interner.decoded, command.definitions)), command.numbers
        numbers = numbers * len(command.names) if len(numbers) == 1 else numbers
        jobs = zip(command.names, map(specs.__getitem__, numbers), strict=True)
    for name, spec in jobs:
        refused = job_refusal(state, name, spec)
        if refused is not None and refused.reason is Reason.NAMESPACE_MOVING:
            return refused
    return None
