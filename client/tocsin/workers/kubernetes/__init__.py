"""The Kubernetes worker, which runs each attempt as a Job. Needs the `kubernetes` extra."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tocsin.client import Endpoints
from tocsin.context import Context
from tocsin.errors import Permanent
from tocsin.worker import Worker
from tocsin.worker._attempt import PAYLOAD_INVALID
from tocsin.workers.kubernetes._api import Api, connect
from tocsin.workers.kubernetes._attempt import Options, PodAttempt
from tocsin.workers.kubernetes._changes import Changes
from tocsin.workers.kubernetes_payload import HANDLER, KubernetesPayloadError, read_template

__all__ = ["Api", "Options", "Runner", "connect", "create_kubernetes_worker"]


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


def create_kubernetes_worker(
    endpoints: Endpoints,
    runner: Runner,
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
