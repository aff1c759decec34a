"""Wakes attempts when their Job or pod changes.

An event carries no state: the attempt reads the objects again. A watch that expires or breaks
therefore loses nothing, and needs no resource version to resume from.
"""

from __future__ import annotations

import contextlib
import json
import logging
import threading
from collections.abc import Iterator

from tocsin.workers.kubernetes._api import Api, KubernetesError, Stream
from tocsin.workers.kubernetes._manifest import RUN_LABEL

log = logging.getLogger("tocsin.worker")

RETRY_S = 1.0


class Changes:
    """One watch of Jobs and one of pods, shared by all attempts of a worker."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._lock = threading.Lock()
        self._waiting: dict[threading.Event, str] = {}  # to the value of RUN_LABEL
        self._streams: dict[str, Stream] = {}
        self._closed = threading.Event()
        for resource in ("jobs", "pods"):
            name = f"tocsin-watch-{resource}"
            threading.Thread(target=self._watch, args=(resource,), name=name, daemon=True).start()

    @contextlib.contextmanager
    def of(self, run_id: str) -> Iterator[threading.Event]:
        """An event that is set whenever the run's objects may have changed."""
        changed = threading.Event()
        with self._lock:
            self._waiting[changed] = run_id
        try:
            yield changed
        finally:
            with self._lock:
                del self._waiting[changed]

    def close(self) -> None:
        self._closed.set()
        for stream in list(self._streams.values()):
            stream.interrupt()

    def _watch(self, resource: str) -> None:
        reported = False
        while not self._closed.is_set():
            try:
                stream = self._streams[resource] = self._api.watch(resource, RUN_LABEL)
                reported = False
                if self._closed.is_set():
                    stream.interrupt()
                self._wake(None)  # Objects may have been deleted since the last watch.
                self._read(stream)
            except (KubernetesError, ValueError, KeyError) as error:
                if not reported and not self._closed.is_set():
                    log.warning("the watch of %s failed and is retried: %s", resource, error)
                reported = True
            self._closed.wait(RETRY_S)

    def _read(self, stream: Stream) -> None:
        with contextlib.closing(stream.lines()) as lines:
            for event in map(json.loads, lines):
                if event["type"] == "ERROR":  # such as 410, for an expired watch
                    return
                self._wake(event["object"]["metadata"].get("labels", {}).get(RUN_LABEL))

    def _wake(self, run_id: str | None) -> None:
        with self._lock:
            for changed, wanted in self._waiting.items():
                if run_id in (None, wanted):
                    changed.set()
