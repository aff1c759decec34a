"""What a worker process reports about itself when it connects to a leader."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tocsin.v1 import worker_pb2

# The optional features that this worker supports.
FEATURES = ("params", "fan-out", "http-services", "http-services-2", "scripts")


@dataclass(frozen=True)
class Identity:
    """Describes a worker process to the leader. It is sent in Hello, a stream's first frame."""

    worker_id: str
    instance_id: str
    queues: Sequence[str]
    handlers: Sequence[str]
    slots: int
    labels: Mapping[str, str]
    sdk: str
    host: str = ""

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
            sdk=self.sdk,
            held=held,
            incarnation=incarnation,
            reads_groups=True,
            reads_columns=True,
            reads_confirmations=True,
            reads_shards=True,
            reads_pace=True,
            features=FEATURES,
            forgotten_token=forgotten_token,
        )
