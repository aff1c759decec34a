"""Home's leader chooses the shard of each new namespace, and has that shard adopt it.

The two steps are entries in different logs. If the second is lost, the shard answers WRONG_SHARD
without naming another, and the caller's node then asks home, which repeats the adoption.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence

import msgspec

from tocsin_node.admission import RequestError
from tocsin_node.core.access import ADMIN_NAMESPACE
from tocsin_node.core.command import AdoptNamespace, PlaceNamespace
from tocsin_node.core.model import JobSpec, namespace_of
from tocsin_node.core.result import Rejected
from tocsin_node.core.rules.sharding import fence_ties, ties
from tocsin_node.core.rules.sharding.old_workers import old_worker_queues
from tocsin_node.core.sharding import HOME, Placement
from tocsin_node.core.store.state import State
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service import status
from tocsin_node.shards.procedures import Peers, Procedure, Procedures

LOAD_TIMEOUT_S = 0.5  # a shard that is slower to answer gets no new namespace
LOAD_FRESH_MS = 2_000
REPEATED_MAX = 1_000  # placements from failed hand-overs that join the next one


class Wish(msgspec.Struct, array_like=True):
    """A namespace to place, and what its first jobs use."""

    namespace: str
    upstream: set[str] = set()
    queues: set[str] = set()
    job_count: int = 0

    def add(self, spec: JobSpec) -> None:
        self.upstream.update(namespace_of(each.job) for each in spec.after)
        self.upstream.update(namespace_of(each.job) for each in spec.needs)
        self.queues.add(spec.queue)
        self.job_count += 1


# These yield the shard of each namespace that has one.
PLACE = Procedure("place", list[Wish], dict[str, int])
LOCATE = Procedure("locate", list[str], dict[str, int])  # also completes a placement
FIND = Procedure("find", list[str], dict[str, int], any_node=True)
TIED_SHARD = Procedure("tied-shard", Wish, int)  # home if it has a shard, or no tie
ADOPT = Procedure("adopt", list[Placement], bool)
_LOAD = Procedure("placement-load", bool, int)


class Placing:
    def __init__(self, replica: Replica, peers: Peers, procedures: Procedures) -> None:
        self._replica = replica
        self._peers = peers
        self._loads: dict[int, float] = {}
        self._chosen: dict[str, int] = {}  # shard by namespace, since the loads were measured
        self._unconfirmed: dict[int, set[str]] = defaultdict(set)  # namespaces, by shard
        self._measured_ms = -math.inf
        self._measuring = asyncio.Lock()
        procedures.add(PLACE, self._place)
        procedures.add(LOCATE, self._locate)
        procedures.add(FIND, self.find)
        procedures.add(TIED_SHARD, self._tied_shard)
        procedures.add(ADOPT, self._adopt)
        procedures.add(_LOAD, self._load)

    async def find(self, namespaces: list[str]) -> dict[str, int]:
        """At home, includes the namespaces that had data before the first shard was added."""
        found, time_slice = {}, TimeSlice(self._replica.clock)
        for namespace in namespaces:
            if (shard := fence_ties.located(self._replica.state, namespace)) is not None:
                found[namespace] = shard
            await time_slice.pause_if_expired()
        return found

    async def _tied_shard(self, wish: Wish) -> int:
        state = self._replica.state
        if fence_ties.located(state, wish.namespace) is not None:
            return HOME
        return ties.shard_for(state, wish.namespace, sorted(wish.upstream), wish.queues) or HOME

    async def _locate(self, namespaces: list[str]) -> dict[str, int]:
        directory = self._replica.state.sharding.directory
        by_shard: dict[int, list[Placement]] = defaultdict(list)
        for placement in filter(None, map(directory.get, namespaces)):
            if placement.shard != HOME:
                by_shard[placement.shard].append(placement)
        await asyncio.gather(*(self._hand_over(*each) for each in by_shard.items()))
        return await self.find(namespaces)

    async def _hand_over(self, shard: int, placements: list[Placement]) -> None:
        """Also repeats earlier hand-overs that failed, because a batch reports only one of them."""
        directory, unconfirmed = self._replica.state.sharding.directory, self._unconfirmed[shard]
        earlier = [unconfirmed.pop() for _ in range(min(len(unconfirmed), REPEATED_MAX))]
        sent = placements + [p for p in map(directory.get, earlier) if p and p.shard == shard]
        try:
            await self._peers.call(shard, ADOPT, sent, timeout_s=LOAD_TIMEOUT_S)
        except RequestError:  # the caller's own call to that shard reports it
            unconfirmed.update(each.namespace for each in sent)

    async def _place(self, wishes: list[Wish]) -> dict[str, int]:
        namespaces = [wish.namespace for wish in wishes]
        known = await self.find(namespaces)
        if new := [wish for wish in wishes if wish.namespace not in known]:
            active = self._replica.state.sharding.active()
            await self._measure()
            state, commands = self._replica.state, []
            old_queues, time_slice = old_worker_queues(state), TimeSlice(self._replica.clock)
            for group in _groups(state, new):
                shard = self._choose(group, old_queues)
                commands += [PlaceNamespace(wish.namespace, shard) for wish in group]
                await time_slice.pause_if_expired()
            for result in await self._replica.execute_many(commands):
                if isinstance(result, Rejected):
                    if self._replica.state.sharding.active() != active:
                        return await self._place(wishes)  # The chosen shard may have been removed.
                    raise status.of_rejected(result)
        return await self._locate(namespaces)

    def _choose(self, group: Sequence[Wish], old_queues: set[str]) -> int:
        state = self._replica.state
        tied = (ties.shard_for(state, w.namespace, sorted(w.upstream), w.queues) for w in group)
        shard = next((each for each in tied if each is not None), None)
        if shard is None:
            granted = (state.access.policy(wish.namespace).queues for wish in group)
            used = set[str]().union(*granted, *(wish.queues for wish in group))
            shard = self._free_choice(group) if used.isdisjoint(old_queues) else HOME
        added = sum(wish.job_count + (wish.namespace not in self._chosen) for wish in group)
        self._chosen.update((wish.namespace, shard) for wish in group)
        self._loads[shard] = self._loads.get(shard, math.inf) + added
        return shard

    def _free_choice(self, group: Sequence[Wish]) -> int:
        """Repeats the choice for concurrent first writes, since only one placement takes effect."""
        for wish in group:
            if wish.namespace == ADMIN_NAMESPACE:  # its subscriptions to all namespaces need home
                return HOME
            if wish.namespace in self._chosen:
                return self._chosen[wish.namespace]
        return least_loaded(self._replica.state, self._loads)

    async def _measure(self) -> None:
        now_ms = self._replica.clock.elapsed_ms
        async with self._measuring:
            shards = [shard.id for shard in self._replica.state.sharding.active()]
            if now_ms() - self._measured_ms > LOAD_FRESH_MS or shards != list(self._loads):
                loads = await asyncio.gather(*map(self._load_of, shards))
                self._loads, self._measured_ms = dict(zip(shards, loads, strict=True)), now_ms()
                self._chosen.clear()

    async def _load_of(self, shard: int) -> float:
        if shard == self._replica.config.shard_id:
            return await self._load(True)
        try:
            return await self._peers.call(shard, _LOAD, True, timeout_s=LOAD_TIMEOUT_S)
        except RequestError:
            return math.inf

    async def _load(self, _: bool) -> int:
        """This shard's load. Each namespace counts as a job, so that empty ones are spread too."""
        state = self._replica.state
        return len(state.jobs) + len(state.sharding.ownership)

    async def _adopt(self, placements: list[Placement]) -> bool:
        known = self._replica.state.sharding.ownership
        new = [AdoptNamespace(p.namespace, p.epoch) for p in placements if p.namespace not in known]
        await self._replica.execute_many(new, reserved=True)
        return True


def least_loaded(state: State, loads: dict[int, float]) -> int:
    """The least loaded shard. On a tie it is the newest, since home has other duties."""
    shards = [shard.id for shard in state.sharding.active()]
    return min(shards, key=lambda shard: (loads.get(shard, math.inf), -shard))


def _groups(state: State, wishes: Iterable[Wish]) -> list[list[Wish]]:
    """Joins the new namespaces that are tied to each other by dependencies or limited queues."""
    by_name = {wish.namespace: wish for wish in wishes}
    links: dict[str, list[str]] = defaultdict(list)
    first_users: dict[str, str] = {}
    for name, wish in by_name.items():
        limited = wish.queues & state.sharding.anchors.keys()
        users = [first_users.setdefault(queue, name) for queue in limited]
        for other in (*users, *(wish.upstream & by_name.keys())):
            links[name].append(other)
            links[other].append(name)
    groups = []
    for name in list(by_name):
        group, reached = [], [name]
        while reached:
            if (found := by_name.pop(reached.pop(), None)) is not None:
                group.append(found)
                reached += links[found.namespace]
        if group:
            groups.append(group)
    return groups
