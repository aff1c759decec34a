"""The Kubernetes worker, which runs each attempt as a Job. Needs the `kubernetes` extra."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from tocsin.client import Endpoints
from tocsin.context import Context
from tocsin.errors import AttemptFailed, Permanent
from tocsin.worker import Worker
from tocsin.worker._attempts._arguments import PAYLOAD_INVALID
from tocsin.workers.kubernetes._access import accessible, stopping_if_refused
from tocsin.workers.kubernetes._api import Api
from tocsin.workers.kubernetes._attempt import Options, PodAttempt
from tocsin.workers.kubernetes._changes import Changes
from tocsin.workers.kubernetes._connection import Connection
from tocsin.workers.kubernetes_payload import HANDLER, KubernetesPayloadError, read_template
from tocsin.workers.kubernetes_queues import Placement

__all__ = [
    "Api",
    "Connection",
    "Options",
    "QueueRunner",
    "Runner",
    "accessible",
    "connect",
    "create_kubernetes_worker",
    "stopping_if_refused",
]


def connect(
    namespace: str, *, kubeconfig: Path | None, context: str | None = None, slots: int = 8
) -> Api:
    """Loads `kubeconfig`, or the pod's own service account if it is None. Raises ConfigError."""
    return Api(Connection(kubeconfig, context, slots), namespace)


class Runner:
    """Runs attempts in one Kubernetes namespace. Thread-safe."""

    def __init__(self, api: Api, options: Options) -> None:
        self._api = api
        self._options = options
        self._changes = Changes(api)

    def run(self, context: Context, payload: bytes) -> dict[str, Any]:
        """The handler: runs the payload's pod, and blocks until it has ended."""
        try:
            template = read_template(payload)
        except KubernetesPayloadError as error:
            raise Permanent(str(error), kind=PAYLOAD_INVALID) from None
        return PodAttempt(self._api, self._changes, self._options, context).run(template)

    def close(self) -> None:
        """Ends the watches."""
        self._changes.close()


class QueueRunner:
    """Runs each attempt in the namespace and as the service account of its queue. Thread-safe."""

    def __init__(
        self, connection: Connection, placements: Mapping[str, Placement], options: Options
    ) -> None:
        self._placements = dict(placements)
        self._runners = {
            each: Runner(
                Api(connection, each.namespace),
                replace(options, service_account=each.service_account),
            )
            for each in set(placements.values())
        }

    def run(self, context: Context, payload: bytes) -> dict[str, Any]:
        """The handler."""
        if context.queue not in self._placements:
            message = f"the queue {context.queue} is not in this worker's queue map"
            raise AttemptFailed(message, kind="pod-rejected")
        return self._runners[self._placements[context.queue]].run(context, payload)

    def close(self) -> None:
        """Ends the watches."""
        for runner in self._runners.values():
            runner.close()


def create_kubernetes_worker(
    endpoints: Endpoints,
    runner: Runner | QueueRunner,
    *,
    queues: Sequence[str] = ("default",),
    slots: int = 8,
    worker_id: str | None = None,
    credentials: str | Path | None = None,
) -> Worker:
    """A worker whose one handler is `kubernetes`. Other arguments are as for Worker."""
    worker = Worker(
        endpoints,
        queues=queues,
        slots=slots,
        worker_id=worker_id,
        credentials=credentials,
        capture_logging=False,
    )
    worker.add_handler(HANDLER, runner.run, raw=True)
    return worker
