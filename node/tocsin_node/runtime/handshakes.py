"""Limits the rate of TLS handshakes on the API port to what the node can finish.

gRPC starts a handshake for every connection. When thousands arrive at once, each takes longer than
its caller waits, all dial again, and none ever succeeds. gRPC cannot limit this, and filtering
needs privileges. So the node adds "sinks" to the port: listening sockets that never accept. Linux
spreads new connections evenly over a port's listeners (SO_REUSEPORT), and ignores those for a full
one at almost no cost. Their callers try again. Established connections are not affected.
"""

import asyncio
import contextlib
import logging
import os
import socket
import sys
from collections.abc import Callable, Iterator

from tocsin._platform import cpu
from tocsin_node.runtime import open_files

BURST = 100  # handshakes that may be ahead of the rate
IDLE_PER_S = 500  # the rate falls from this as the event loop gets busy
BUSY_PER_S = 10
# While most are turned away, those that get through need prompt answers, or they dial again too.
CROWDED_BUSY_MAX = 0.6
HALVING = 10  # each time the excess grows by this, half as many connections get through
HALVINGS_MAX = 7
REOPENING = 1  # the most that the excess falls in a step, because a crowd may be waiting
STEP_S = 0.1
LATE_S = 0.02  # a step that is this late shows a fully busy loop
# Handshakes run on many threads, which can keep the loop from sending Raft's heartbeats. The loop
# is starved if a step is this late beyond the loop's own work. A burst then ends early.
STARVED_S = 0.05
STARVED_BURST = 20
EXPECTED_MAX = 400  # handshakes that are exempt after a change of leader
EXPECTED_FOR_MS = 10_000
ELECTION_MS = 3_000  # a flood that is older was not caused by the loss of the leader
ALARM_AFTER_MS = 10_000
CALM_AFTER_MS = 5_000

log = logging.getLogger("tocsin_node.handshakes")


class Handshakes:
    """Counts one node's handshakes, and turns connections away while there are too many."""

    def __init__(self, node_id: str, elapsed_ms: Callable[[], int]) -> None:
        self._node_id, self._elapsed_ms = node_id, elapsed_ms
        self._begun = self._seen = 0
        self._ahead = 0.0
        self._step_ms = self._since_ms = self._until_ms = elapsed_ms()
        self._expected, self._expected_until_ms = 0.0, self._step_ms
        self._wake: Callable[[], object] | None = None  # set while `limit` sleeps

    def count(self) -> None:
        """Records a handshake. gRPC's threads call this one at a time."""
        self._begun += 1
        if wake := self._wake:
            self._wake = None
            with contextlib.suppress(RuntimeError):  # The loop has closed.
                wake()

    def refund(self) -> None:
        """Exempts a handshake that led to a session, since its caller will not dial again."""
        self._seen += 1

    def expect(self, leases: int) -> None:
        """Opens the port to the holders of leases, who return first when the leader changes.

        One that is turned away must then compete with the idle workers, and can lose its leases.
        """
        now_ms = self._elapsed_ms()
        was_flooded = self._since_ms + ELECTION_MS < now_ms < self._until_ms
        if leases and not was_flooded and now_ms >= self._expected_until_ms:
            self._expected = min(leases, EXPECTED_MAX)
            self._expected_until_ms = now_ms + EXPECTED_FOR_MS
            self._ahead = max(0, self._ahead - self._expected)

    async def limit(
        self, port: int, busy: Callable[[], float], on_flood: Callable[[int], None]
    ) -> None:
        """Runs until cancelled.

        Args:
            busy: returns the recent share of its time that the event loop was not idle.
            on_flood: called repeatedly during a flood, with the milliseconds since it began.
        """
        ports = [Sinks(each) for each in listeners(port)]
        most, begun = open_files.sinks_max(), self._seen
        try:
            while True:
                left_s = STEP_S
                if not self._ahead and begun == self._begun:
                    left_s = await self._until_handshake(begun)
                begun, before_s = self._begun, cpu.thread_used_s()
                await asyncio.sleep(left_s)
                wanted = self.sinks_wanted(busy(), cpu.thread_used_s() - before_s)
                for sinks in ports:
                    sinks.resize(min(wanted, most // len(ports)))
                if wanted:
                    on_flood(self._step_ms - self._since_ms)
        finally:
            for sinks in ports:
                sinks.resize(0)

    async def _until_handshake(self, begun: int) -> float:
        """Skips the steps without a handshake. Returns the seconds left of the first with one."""
        loop, woken = asyncio.get_running_loop(), asyncio.Event()

        def resume(at_ms: int) -> None:
            self._step_ms = at_ms - (at_ms - self._step_ms) % round(STEP_S * 1_000)
            self._seen = begun  # Refunds expire with their step.
            woken.set()

        self._wake = lambda: loop.call_soon_threadsafe(resume, self._elapsed_ms())
        if begun == self._begun:
            await woken.wait()
        self._wake = None
        return STEP_S - (self._elapsed_ms() - self._step_ms) / 1_000

    def sinks_wanted(self, busy: float, loop_cpu_s: float) -> int:
        """How many connections to turn away for each one that gets through.

        Args:
            loop_cpu_s: the CPU time that the event loop used in this step.
        """
        now_ms, begun = self._elapsed_ms(), self._begun
        step_s = (now_ms - self._step_ms) / 1_000
        busy = max(busy, (step_s - STEP_S) / LATE_S)  # `busy` is slow, and omits waits for the GIL
        if self._ahead > BURST + 2 * HALVING:
            busy /= CROWDED_BUSY_MAX
        change = begun - self._seen - max(BUSY_PER_S, IDLE_PER_S * (1 - busy)) * step_s
        if change > 0 and now_ms < self._expected_until_ms:
            exempt = min(change, self._expected)
            change, self._expected = change - exempt, self._expected - exempt
        is_starved = step_s - STEP_S - loop_cpu_s > STARVED_S
        if is_starved and change > 0 and self._ahead + change > STARVED_BURST:
            self._ahead = max(self._ahead, BURST)
        ahead = self._ahead + (max(change, -REOPENING) if self._ahead > BURST else change)
        self._ahead = min(max(0, ahead), BURST + HALVING * HALVINGS_MAX)
        self._step_ms, self._seen = now_ms, begun
        if wanted := int(2 ** (max(0, self._ahead - BURST) / HALVING)) - 1:
            if now_ms >= self._until_ms:
                self._since_ms = now_ms
            self._until_ms = now_ms + CALM_AFTER_MS
        return wanted

    def alarms(self) -> list[str]:
        if not self._since_ms + ALARM_AFTER_MS <= self._elapsed_ms() < self._until_ms:
            return []
        return [
            f"node {self._node_id} gets more new connections than it can accept, so workers and "
            "clients take longer to connect; if this lasts, reuse clients or add CPU to the nodes"
        ]


class Sinks:
    """The sockets that share new connections with one listener."""

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener.fileno()
        self._family, self._address = listener.family, listener.getsockname()
        self._is_dual = listener.family == socket.AF_INET6 and not listener.getsockopt(
            socket.IPPROTO_IPV6, socket.IPV6_V6ONLY
        )
        self._open: list[socket.socket] = []
        self._has_failed = False

    def resize(self, count: int) -> None:
        while len(self._open) > count:
            self._open.pop().close()
        try:
            while len(self._open) < count:
                self._open.append(self._new_sink())
        except (OSError, ValueError) as error:  # Without files, Python finds no dual stack.
            if not self._has_failed:
                cause = error if isinstance(error, OSError) else "too many open files"
                log.warning("cannot limit new connections on port %d: %s", self._address[1], cause)
            self._has_failed = True

    def _new_sink(self) -> socket.socket:
        # Set as late as possible, because other servers of this user can then bind the port too.
        # Linux remembers that for the port, so clearing the option afterwards would not help.
        with _borrowed(self._listener) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        return socket.create_server(
            self._address,
            family=self._family,
            backlog=0,
            reuse_port=True,
            dualstack_ipv6=self._is_dual,
        )


def listeners(port: int) -> Iterator[socket.socket]:
    """Lends this process's sockets that listen on a TCP port. Only Linux shares a port evenly."""
    with contextlib.suppress(FileNotFoundError):
        for name in os.listdir("/proc/self/fd") if sys.platform == "linux" else ():
            # It may be no socket, or closed meanwhile.
            with contextlib.suppress(OSError), _borrowed(int(name)) as found:
                if (
                    found.family in (socket.AF_INET, socket.AF_INET6)
                    and found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
                    and found.getsockname()[1] == port
                ):
                    yield found


@contextlib.contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    found = socket.socket(fileno=descriptor)
    try:
        yield found
    finally:
        found.detach()
