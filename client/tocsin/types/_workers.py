"""Fences, hosts and workers."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from tocsin.types._public import publish


@dataclass(frozen=True, kw_only=True)
class Fence:
    """The highest fencing token used for a resource.

    Attributes:
        resource: The resource's name.
        highest_token: 0 if the fence was never advanced or has expired.
        run: The run that has that token.
        update_time: When the fence was last advanced or confirmed.
        end_time: When the fence expires, unless it is advanced or confirmed first.
    """

    resource: str
    highest_token: int
    run: str
    update_time: datetime | None
    end_time: datetime | None


@dataclass(frozen=True, kw_only=True)
class Host:
    """A host in the roster of one queue. `each_host` jobs run on it.

    Attributes:
        name: The name that its workers give.
        queue: The queue. A host that serves several is listed once for each.
        labels: The labels of the worker that connected last.
        principal: The only principal that may use the name in this queue. Empty without `auth:`.
        join_time: When it first joined. It gets no earlier occurrences.
        connected: One of its workers is connected.
        absent_since_time: When the leader found it absent. None while it is present.
    """

    name: str
    queue: str
    labels: Mapping[str, str]
    principal: str
    join_time: datetime | None
    connected: bool
    absent_since_time: datetime | None


@dataclass(frozen=True, kw_only=True)
class WorkerInfo:
    """A worker process, as the leader sees it.

    Attributes:
        worker_id: The worker's name, which several processes can share.
        instance_id: Identifies this process.
        queues: The queues that it takes runs from.
        handlers: The handlers that it offers.
        slots: The most attempts that it runs at once.
        busy: The number of leases that it has.
        last_heartbeat_time: When the leader last heard from it.
        draining: It takes no more runs.
        sdk: The name and version of its library.
        labels: The labels that it was started with.
        host: The name under which it has joined the roster, or empty.
        left_out_queues: Its queues whose `each_host` jobs leave it out, as it has no host name.
        stuck: The slots taken by handlers that still run although the cluster has given up their
            attempts.
        lost: It is disconnected but still has leases. Its other details are unknown.
        gone: It has disconnected, and these are its last details.
        failing_handlers: The handlers whose runs it keeps failing, although others complete them.
    """

    worker_id: str
    instance_id: str
    queues: Sequence[str]
    handlers: Sequence[str]
    slots: int
    busy: int
    last_heartbeat_time: datetime | None
    draining: bool
    sdk: str
    labels: Mapping[str, str]
    lost: bool = False
    host: str = ""
    left_out_queues: Sequence[str] = ()
    stuck: int = 0
    gone: bool = False
    failing_handlers: Sequence[str] = ()


publish(__name__)
