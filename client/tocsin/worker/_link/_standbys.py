"""Keeps a silent stream to each voter of one shard, on which a new leader can call the worker.

The worker answers a call on that stream.
Standbys only make a return faster. Whatever goes wrong here, the session still dials in its turn.
"""

import asyncio
import logging
import random
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress

from tocsin import _convert
from tocsin._transport.channel import Pool, SessionStream, StandbyStream, StreamBroken, open_session
from tocsin._transport.link import OWN_LAG, Link
from tocsin._transport.stubs import PROXY_PING_MS, RARE_PING_MS
from tocsin.v1 import worker_pb2
from tocsin.worker._link._identity import Identity

log = logging.getLogger("tocsin.worker")

PROXY_CONNECTIONS = 2  # the default without shards; with shards, each session already takes one
DIALS_PER_VOTER = 2  # through a load balancer, in one round
STICKY_ROUNDS = 2  # a load balancer that leads to no second node in this many is probably sticky
ACCEPT_WITHIN = 10.0  # seconds
REST_FACTOR = 50  # after a wasted dial, a worker waits this many times as long as it took
BACKOFF_MAX = 300.0  # seconds


class Standbys:
    """The standbys of one session.

    Args:
        on_call: receives the connection of a leader that asks for a session, and its term.
    """

    def __init__(
        self, pool: Pool, identity: Identity, on_call: Callable[[Link, int], None]
    ) -> None:
        self._pool, self._identity, self._on_call = pool, identity, on_call
        self.nodes: dict[Link, str] = {}  # the node at the end of each accepted standby
        self._tasks: dict[Link, asyncio.Task[None]] = {}
        self._streams: dict[Link, StandbyStream] = {}  # that those tasks read
        self._opening: asyncio.Task[None] | None = None
        self._voters: Mapping[str, str] = {}
        self._new_voters: set[str] = set()  # listed since the last round of dials
        self._direct: set[str] = set()  # addresses that lead to one node, unlike a load balancer's
        self._backoff = 0.0
        self._planned_max = 0  # connections through a load balancer; 0 leaves it to the worker
        self._wasted_dials = 0  # in a row, through a load balancer

    def are_majority(self, links: Collection[Link]) -> bool:
        return 2 * len(links) > len(self._voters)

    def are_complete(self) -> bool:
        return bool(self._voters) and not self._missing()

    def shortcut(self, session: Link, leader: str) -> Link | None:
        """The connection to the leader's node, if a load balancer led the session to another."""
        if not self._planned_max or self.nodes.get(session, leader) == leader:
            return None
        return next((link for link, node in self.nodes.items() if node == leader), None)

    def open_session(self, node: str, *, has_called: bool) -> SessionStream:
        """Uses the standby on the node's connection, or else opens a new stream.

        A standby is never relayed to the leader, so it is of no use on a follower that must relay.
        """
        link = self._pool.link_to(node)
        is_direct = link.address in self._direct and not self._pool.needs_relay(node)
        if link in self.nodes and (has_called or is_direct):
            return self._streams[link].open_session(self._pool) or open_session(self._pool, node)
        return open_session(self._pool, node)

    def follow(self, plan: worker_pb2.StandbyPlan, session: Link, leader: str) -> None:
        """Opens the standbys that are missing, after the plan's delay. An empty plan closes all."""
        if (voters := dict(sorted(plan.voters.items()))) != self._voters:
            self.stop_opening()
            self._new_voters |= voters.keys() - self._voters.keys()
            self._voters, self._backoff = voters, 0.0
            addresses = list(map(self._address, voters))
            self._direct |= {each for each in addresses if addresses.count(each) == 1}
        if plan.proxy_connections != self._planned_max:
            self.stop_opening()
            self._planned_max = plan.proxy_connections
            self._backoff = 0.0
            self.make_room(session)
        if (own := self._streams.get(session)) is not None:
            own.close_after_session(is_closing=not voters)
        if not voters:
            self.drop([link for link, stream in self._streams.items() if not stream.has_session])
        elif (self._missing() or session not in self._tasks) and self._opening is None:
            delay = _convert.seconds(plan.delay) + self._backoff
            self._opening = asyncio.create_task(self._open_missing(session, leader, delay))

    def stop_opening(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
            self._opening = None

    def make_room(self, session: Link) -> None:
        """Closes the standbys that exceed the limit for load balancers, counting the session."""
        for link in self._proxied(session)[self._proxied_max() :]:
            self._tasks[link].cancel()

    def drop(self, links: Collection[Link]) -> None:
        """Closes the standbys on these connections. The leader's next plan replaces them."""
        for link, task in self._tasks.items():
            if link in links:
                task.cancel()

    def move_to(self, pool: Pool) -> None:
        for link in self._tasks:
            self._pool.hand_over(link, pool)
        self._pool = pool

    async def close(self) -> None:
        tasks = [*self._tasks.values(), *filter(None, [self._opening])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _address(self, voter: str) -> str:
        return self._pool.nodes.get(voter, self._voters[voter])

    def _missing(self) -> list[str]:
        return [voter for voter in self._voters if voter not in self.nodes.values()]

    def _proxied(self, session: Link) -> list[Link]:
        links = dict.fromkeys([session, *self._tasks])
        return [link for link in links if link.address not in self._direct]

    def _proxied_max(self) -> int:
        default = PROXY_CONNECTIONS if self._pool.port_shard is None else 1
        return self._identity.proxy_connections or self._planned_max or default

    def _dials_max(self, *, has_spares: bool) -> int:
        """The dials of one round. A single one shows whether a load balancer is still sticky."""
        dials = DIALS_PER_VOTER * len(self._voters)
        is_sticky = not has_spares and self._wasted_dials >= STICKY_ROUNDS * dials
        return 1 if is_sticky else dials

    async def _open_missing(self, session: Link, leader: str, delay: float) -> None:
        await _rest(delay)
        if session not in self._tasks:
            await self._open(session, ())
        # A worker that reaches no node directly tries each only once.
        is_direct = any(link.address in self._direct for link in (session, *self.nodes))
        for voter in self._missing():
            address = self._address(voter)
            if address in self._direct and (is_direct or voter in self._new_voters):
                key = (
                    address
                    if voter not in self._pool.nodes and address in self._pool.nodes
                    else voter
                )
                if await self._open(link := self._pool.spare_link(key, address), [voter]):
                    self._pool.adopt(link)
        if session.address not in self._direct:
            await self._open_proxied(session, leader)
        self._backoff = min(2 * self._backoff + 1, BACKOFF_MAX) if self._missing() else 0.0
        self._opening, self._new_voters = None, set()

    async def _open_proxied(self, session: Link, leader: str) -> None:
        """A load balancer chooses the node. If there is no room for all, followers matter more."""
        spares = self._proxied(session)[1:]
        is_full = len(spares) + 1 >= self._proxied_max()
        if spares and is_full and self._new_voters.intersection(self._missing()) - {leader}:
            # Let it choose again, or a node that has restarted would never regain its share.
            self._tasks[spares[0]].cancel()
            await asyncio.wait([self._tasks[spares[0]]])
        # Each endpoint may instead be a tunnel to one node.
        nodes = {a: n for n, a in self._pool.nodes.items() if n == a and a not in self._direct}
        nodes[session.address] = session.node
        # A shard's pool also has the nodes' own home ports. Each leads to one node or is closed to
        # this worker, so it is dialled once, and takes no turn from a load balancer.
        own_ports = [a for a in nodes if a != session.address and self._pool.is_learned(a)]
        endpoints = {address: node for address, node in nodes.items() if address not in own_ports}
        await self._dial_in_turns(endpoints, session, leader, has_spares=bool(spares))
        for address in own_ports:
            if wanted := self._wanted(session, leader):
                await self._open(self._pool.spare_link(address, address), wanted)

    async def _dial_in_turns(
        self, nodes: Mapping[str, str], session: Link, leader: str, *, has_spares: bool
    ) -> None:
        """Makes one round of dials. `nodes` has the pool's key for each endpoint's address."""
        addresses = random.sample(list(nodes), len(nodes))
        now = asyncio.get_running_loop().time
        for turn in range(self._dials_max(has_spares=has_spares)):
            if not (wanted := self._wanted(session, leader)):
                break
            self._pool.suspect_proxy(address := addresses[turn % len(addresses)])
            began = now()
            if await self._open(self._pool.spare_link(nodes[address], address), wanted):
                self._wasted_dials = 0
                self._backoff = 0.0
            else:
                self._wasted_dials += 1
                # The whole fleet is looking for the same node, and slow dials mean congestion.
                await _rest(min(REST_FACTOR * (now() - began), ACCEPT_WITHIN))

    def _wanted(self, session: Link, leader: str) -> list[str]:
        """The voters on which another connection through a load balancer may end."""
        room = self._proxied_max() - len(self._proxied(session))
        wanted = self._missing()
        if room < len(wanted) and leader in wanted:
            wanted.remove(leader)
        return wanted if room > 0 else []

    async def _open(self, link: Link, wanted: Collection[str]) -> bool:
        """Returns whether one of the `wanted` nodes, or else any node, has accepted a standby."""
        answered = asyncio.Event()
        self._streams[link] = StandbyStream(self._pool, link)
        self._tasks[link] = asyncio.create_task(self._hold(link, wanted, answered))
        link.calls += 1

        def ended(task: asyncio.Task[None]) -> None:
            del self._tasks[link], self._streams[link]
            self.nodes.pop(link, None)
            self._pool.release(link)
            answered.set()
            # Until it is read, a cancellation keeps the call, and so its socket, in a cycle.
            with suppress(asyncio.CancelledError):
                task.result()

        self._tasks[link].add_done_callback(ended)
        await answered.wait()
        return link in self.nodes

    async def _hold(self, link: Link, wanted: Collection[str], answered: asyncio.Event) -> None:
        request = worker_pb2.StandbyRequest(hello=self._identity.hello((), "", 0), node_ids=wanted)
        loop = asyncio.get_running_loop()
        began = loop.time()

        def take(response: worker_pb2.StandbyResponse) -> None:
            patience.reschedule(None)
            self.nodes[link] = response.node_id
            answered.set()
            if response.call_term:
                self._on_call(link, response.call_term)

        try:
            async with asyncio.timeout(ACCEPT_WITHIN) as patience:
                await self._streams[link].run(request, take)
        except (StreamBroken, TimeoutError) as error:
            log.debug("no standby at %s: %r", link.address, error)
            if PROXY_PING_MS < 1_000 * (loop.time() - began) < RARE_PING_MS + PROXY_PING_MS:
                # A proxy may have ended it before its first ping.
                self._pool.suspect_proxy(link.address)
        if self.nodes.pop(link, None) and self._backoff:
            self.stop_opening()  # it may be waiting for minutes
            self._backoff = 0.0


async def _rest(seconds: float) -> None:
    """Sleeps, and for longer while this process is short of CPU, which its session needs first."""
    now = asyncio.get_running_loop().time
    while True:
        due = now() + seconds
        await asyncio.sleep(seconds)
        if now() - due <= OWN_LAG:
            return
        seconds = random.uniform(0, ACCEPT_WITHIN)  # noqa: S311 - jitter
