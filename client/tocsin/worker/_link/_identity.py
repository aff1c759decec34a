"""What a worker process reports about itself when it connects to a leader."""

import os
import socket
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from tocsin import _parts
from tocsin.v1 import worker_pb2
from tocsin.worker._attempts._reports import wire_lease
from tocsin.worker._lease import Key, LeaseTable

# The optional features that this worker supports, whatever its handlers are.
FEATURES = (
    *("params", "fan-out", "http-services", "http-services-2", "http-services-3"),
    *("scripts", "scripts-2", "shell-snooze"),
)


@dataclass
class Identity:
    """Describes a worker process to the leader. It is sent in Hello, a stream's first frame."""

    worker_id: str
    instance_id: str
    queues: Sequence[str]  # as given, until a leader replaces them with the credential's only one
    handlers: Sequence[str]
    slots: int
    labels: Mapping[str, str]
    sdk: str
    host: str = ""
    prefetchable: Collection[str] = ()  # the handlers that may be prefetched while they are short
    listing_handlers: Sequence[str] = ()  # those that have a `parts` function
    proxy_connections: int | None = None  # not sent; see `Worker`

    def hello(
        self, held: Sequence[worker_pb2.Lease], incarnation: str, forgotten_token: int
    ) -> worker_pb2.Hello:
        return worker_pb2.Hello(
            worker_id=self.worker_id,
            instance_id=self.instance_id,
            queues=self.queues,
            handlers=self.handlers,
            slots=self.slots,
            labels=self.labels,
            host=self.host,
            machine=_machine(),
            sdk=self.sdk,
            held=held,
            incarnation=incarnation,
            reads_groups=True,
            reads_columns=True,
            reads_keys=True,
            reads_confirmations=True,
            reads_shards=True,
            reads_pace=True,
            reads_standbys=True,
            reads_ready_in=True,
            prefetches=bool(self.prefetchable),
            features=(*FEATURES, _parts.FEATURE) if self.listing_handlers else FEATURES,
            listing_handlers=self.listing_handlers,
            forgotten_token=forgotten_token,
        )


def _machine() -> str:
    """This machine's name, or "" if it is unknown. A pod's host name is not that of its machine."""
    if os.environ.get("KUBERNETES_SERVICE_HOST"):
        return ""
    name = socket.gethostname()
    return name if name.isascii() else ""


def to_be_kept(table: LeaseTable, open_: Iterable[Key], ended: set[Key]) -> list[worker_pb2.Lease]:
    """Returns the leases to list in the Hello frame, which asks the leader to keep them.

    `open_` are the attempts that run or await an acknowledgement. Unless the cluster has `ended`
    them, they are listed even if they expired on this worker while there was no leader. The leader
    would otherwise assume that they never arrived, and would not count them as attempts.
    """
    known = table.keys() | ended
    given_up = [
        worker_pb2.Lease(run=key[0], fencing_token=key[1]) for key in open_ if key not in known
    ]
    return [wire_lease(lease) for lease in table.held()] + given_up
