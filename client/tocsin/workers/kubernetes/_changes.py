"""Wakes attempts when their Job or pod changes.

After an event the attempt reads the objects again, so a watch that expires or breaks needs no
resource version to resume from. Only the history of a pod comes from events, because a read cannot
show whether it ended before or after its deletion.
"""

import contextlib
import json
import logging
import threading
from collections.abc import Callable, Iterator

from tocsin.workers.kubernetes._api import Api, Stream
from tocsin.workers.kubernetes._connection import KubernetesError
from tocsin.workers.kubernetes._manifest import RUN_LABEL, TOKEN_LABEL
from tocsin.workers.kubernetes._status import ended_by_itself, is_deleted
from tocsin.workers.kubernetes_payload import Object

log = logging.getLogger("tocsin.worker")

RETRY_S = 1.0


class History:
    """The versions of a run's pods that best show how they ended. Thread-safe."""

    def __init__(self, run_id: str) -> None:
        self.run_id = run_id
        self.changed = threading.Event()  # set whenever the run's objects may have changed
        self._lock = threading.Lock()
        self._pods: dict[str, Object] = {}  # by UID

    def add(self, pod: Object) -> Object:
        """Takes versions in any order. Returns one in which the pod ended by itself, or `pod`."""
        uid = pod["metadata"]["uid"]
        with self._lock:
            kept = self._pods.setdefault(uid, pod)
            if ended_by_itself(kept):
                return kept
            if ended_by_itself(pod) or is_deleted(pod) or not is_deleted(kept):
                self._pods[uid] = pod
            return pod

    def by_token(self) -> dict[str, Object]:
        """The pod of each attempt, by the attempt's fencing token."""
        with self._lock:
            pods = list(self._pods.values())
        return {pod["metadata"].get("labels", {}).get(TOKEN_LABEL, ""): pod for pod in pods}


class Changes:
    """One watch of Jobs and one of pods, which are open only while there are attempts."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._lock = threading.Lock()
        self._histories: list[History] = []
        self._watches: list[_Watch] = []

    @contextlib.contextmanager
    def of(self, history: History) -> Iterator[None]:
        """Keeps `history` up to date."""
        with self._lock:
            self._histories.append(history)
            if not self._watches:
                self._watches = [_Watch(self._api, each, self._wake) for each in ("jobs", "pods")]
        try:
            yield
        finally:
            with self._lock:
                self._histories.remove(history)
                if not self._histories:
                    self._close()

    def close(self) -> None:
        with self._lock:
            self._close()

    def _close(self) -> None:
        while self._watches:
            self._watches.pop().close()

    def _wake(self, item: Object | None) -> None:
        """None stands for any change."""
        with self._lock:
            for history in self._histories:
                if item and item["metadata"].get("labels", {}).get(RUN_LABEL) != history.run_id:
                    continue
                if item and item["kind"] == "Pod":
                    history.add(item)
                history.changed.set()


class _Watch:
    """Passes each changed object to `wake`, on its own thread."""

    def __init__(self, api: Api, resource: str, wake: Callable[[Object | None], None]) -> None:
        self._api = api
        self._resource = resource
        self._wake = wake
        self._stream: Stream | None = None
        self._closed = threading.Event()
        threading.Thread(target=self._run, name=f"tocsin-watch-{resource}", daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        if stream := self._stream:
            stream.interrupt()

    def _run(self) -> None:
        reported = False
        while not self._closed.is_set():
            try:
                stream = self._stream = self._api.watch(self._resource, RUN_LABEL)
                reported = False
                if self._closed.is_set():
                    stream.interrupt()
                self._wake(None)  # Objects may have been deleted since the last watch.
                self._read(stream)
            except (KubernetesError, ValueError, KeyError) as error:
                if not reported and not self._closed.is_set():
                    what = f"{self._resource} in {self._api.namespace}"
                    log.warning("the watch of %s failed and is retried: %s", what, error)
                reported = True
            self._closed.wait(RETRY_S)

    def _read(self, stream: Stream) -> None:
        with contextlib.closing(stream.lines()) as lines:
            for event in map(json.loads, lines):
                if event["type"] == "ERROR":  # such as 410, for an expired watch
                    return
                self._wake(event["object"])
