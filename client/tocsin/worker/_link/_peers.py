"""What a session needs from its attempts, and from the other sessions of its worker."""

from collections.abc import Callable, Collection
from typing import Protocol

from tocsin.errors import ControlFlow
from tocsin.v1 import worker_pb2
from tocsin.worker._attempts._stuck import Stoppable
from tocsin.worker._capture._logs import Uploader
from tocsin.worker._lease import Key
from tocsin.worker._link._flow_control import StartWindow
from tocsin.worker._link._prefetch import Prefetch
from tocsin.worker._link._sharing import Sharing


class Attempt(Stoppable, Protocol):
    """The session's view of a running attempt."""

    progress: float  # the fraction of the work that is done, from 0 to 1

    def stop(self, cause: ControlFlow) -> object:
        """Asks the attempt to stop. May be called repeatedly."""


class Peers(Protocol):
    """A session's view of all the sessions of its worker. See `ShardSessions`."""

    sharing: Sharing | None
    start_window: StartWindow
    prefetch: Prefetch | None
    logs: Uploader | None

    def soon(self, callback: Callable[[], object]) -> None: ...
    def drain(self, reason: str, until: float | None = None) -> None: ...
    def is_drained(self) -> bool: ...
    def running_count(self) -> int: ...
    def stuck_count(self) -> int: ...
    def wake_up(self) -> None: ...
    def balance(self) -> None: ...
    def supersede(self, source: int, keys: Collection[Key]) -> None: ...
    def listed(self, source: int, shards: worker_pb2.Shards) -> None: ...
