"""Copies the logs of a pod's containers to the attempt's output."""

import re
import threading
import time

from tocsin.worker._capture._output import Output
from tocsin.worker._capture._secrets import LogMasker
from tocsin.workers.kubernetes._api import LINE_BYTES_MAX, Api, Stream
from tocsin.workers.kubernetes._connection import KubernetesError
from tocsin.workers.kubernetes._status import containers, may_restart
from tocsin.workers.kubernetes_payload import Object

RETRY_S = 1.0
FINAL_TRIES = 3  # to read the rest of a log after its container has ended
FINISH_S = 30.0  # for the rest of all logs

_STAMP = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.\d{1,9})?(Z|[+-]\d\d:\d\d) ")
_NO_WATCHER = b"failed to create fsnotify watcher"


class PodLog:
    """Follows each container on a thread. A log that cannot be read does not fail the attempt."""

    def __init__(self, api: Api, output: Output) -> None:
        self._api = api
        self._output = output
        self._masker = LogMasker(urls=True)
        self._lock = threading.Lock()
        self._closed = False
        self._followers: dict[tuple[str, str], _Follower] = {}

    def note(self, text: str) -> None:
        """Adds a line from the worker itself."""
        self.write(f"[tocsin] {text}\n".encode(errors="replace"))

    def write(self, data: bytes) -> None:
        with self._lock:
            if not self._closed:
                self._output.add(self._masker.feed(data))

    def follow(self, pod: Object) -> None:
        """Starts to follow the containers that have started since the last call."""
        several = len(pod["spec"]["containers"]) + len(pod["spec"].get("initContainers", ())) > 1
        for container in containers(pod):
            key, state = (pod["metadata"]["name"], container["name"]), container.get("state", {})
            has_ended = "terminated" in state and not may_restart(pod, container["name"])
            if key not in self._followers and ("running" in state or "terminated" in state):
                prefix = f"[{container['name']}] ".encode() if several else b""
                self._followers[key] = _Follower(self._api, self, *key, prefix)
                if has_ended:
                    self._followers[key].ended.set()
                self._followers[key].start()
            elif has_ended:
                self._followers[key].ended.set()

    def finish(self, within: float = FINISH_S) -> None:
        """Waits for the rest of the logs. Nothing is written afterwards."""
        if self._closed:
            return
        deadline = time.monotonic() + within
        for follower in self._followers.values():
            follower.ended.set()
        for follower in self._followers.values():
            follower.join(max(0.0, deadline - time.monotonic()))
            if follower.is_alive():
                self.note(f"the log of {follower.container} may be incomplete")
                follower.abandon()
        with self._lock:
            self._output.add(self._masker.flush())
            self._closed = True


class _Follower(threading.Thread):
    """Reads one container's log, and resumes after the last line if the connection ends.

    A kubelet that cannot follow a log appends its error, without a timestamp. The log is then
    polled instead.
    """

    def __init__(self, api: Api, log: PodLog, pod: str, container: str, prefix: bytes) -> None:
        super().__init__(name="tocsin-pod-log", daemon=True)
        self._api = api
        self._log = log
        self._pod = pod
        self.container = container
        self._prefix = prefix
        self.ended = threading.Event()
        self._abandoned = False
        self._stream: Stream | None = None
        self._since = ""  # the second of the newest line, which is as exact as the API resumes
        self._copied = 0  # lines since the start of that second
        self._error = ""  # the last one that the kubelet appended

    def abandon(self) -> None:
        self._abandoned = True
        if self._stream is not None:
            self._stream.interrupt()

    def run(self) -> None:
        failures = 0
        while not self._abandoned:
            # Only a request made after the container ended is sure to return the whole log.
            is_final = self.ended.is_set()
            try:
                was_following = not self._error
                self._copy(is_final=is_final)
                if is_final and not (was_following and self._error):
                    return
            except KubernetesError as error:
                failures += is_final
                if failures == FINAL_TRIES or (is_final and not error.is_transient):
                    self._log.note(f"the log of {self.container} may be incomplete: {error}")
                    return
                if is_final:
                    time.sleep(RETRY_S)
            self.ended.wait(RETRY_S)

    def _copy(self, *, is_final: bool) -> None:
        follow = not self._error
        self._stream = self._api.follow_log(self._pod, self.container, self._since, follow=follow)
        if self._abandoned:
            self._stream.interrupt()
        resumed, repeated = self._since, self._copied
        is_open = is_new = False  # whether the current line has more pieces, and is to be copied
        for piece in self._stream.lines():
            continues, is_open = is_open, not piece.endswith(b"\n")
            if continues:
                if is_new:
                    self._log.write(piece)
                continue
            stamp = _STAMP.match(piece)
            is_cut = is_open and len(piece) <= LINE_BYTES_MAX  # the response ends in this line
            if not stamp and (self._since or is_cut):
                self._report(piece)
            elif is_cut and follow and _NO_WATCHER in piece:
                self._report(piece[piece.index(_NO_WATCHER) :])
            elif follow or is_final or not is_cut:  # Otherwise a later poll gets the whole line.
                second = (stamp[1] + stamp[2]).decode() if stamp else self._since
                if second > self._since:
                    self._since, self._copied, repeated = second, 0, 0
                if is_new := not repeated:
                    self._copied += second == self._since
                    self._log.write(self._prefix + piece[stamp.end() :] if stamp else piece)
                else:
                    repeated -= second == resumed

    def _report(self, line: bytes) -> None:
        error = line.decode(errors="replace").strip()
        if error and error != self._error:
            self._error = error
            self._log.note(f"the node reported an error in the log of {self.container}: {error}")
