"""One system under test: its servers, worker and producers, and the CPU time that each has used."""

import json
import os
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bench._quiet import cost_so_far
from bench.everyday.apps import starts
from bench.peers._servers import Processes, until

POLL_S = 0.01

type Figures = dict[str, float]


@dataclass
class Site:
    """The processes run in `folder`, and end with `processes`.

    Attributes:
        app: the application's module.
        server_pids: the first is the leader, or the only server that takes writes.
        started_count: the runs that are known to have started.
    """

    folder: Path
    processes: Processes
    python: Path
    app: str
    environment: dict[str, str]
    server_pids: list[int] = field(default_factory=list)
    worker: subprocess.Popen[bytes] | None = None
    producers: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    started_count: int = 0

    def __post_init__(self) -> None:
        (self.folder / starts.FILE).touch()

    def run(self, *arguments: str, **variables: str) -> None:
        """Runs the system's Python to its end."""
        environment = os.environ | self.environment | variables
        command = [self.python, *arguments]
        subprocess.run(
            command, cwd=self.folder, env=environment, check=True, stdout=subprocess.DEVNULL
        )

    def start(
        self, name: str, arguments: Sequence[object], **variables: str
    ) -> subprocess.Popen[bytes]:
        """Starts the system's Python."""
        command = [self.python, *arguments]
        environment = self.environment | variables
        return self.processes.start(command, self._log(name), env=environment, cwd=self.folder)

    def start_producer(self, name: str) -> None:
        self.producers[name] = self.processes.start(
            [self.python, "-m", "bench.everyday._producer", self.app],
            self._log(name),
            env=self.environment,
            cwd=self.folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def stop_producer(self, name: str) -> None:
        with self.producers.pop(name) as producer:
            producer.terminate()

    def stop_clients(self) -> None:
        """Call this while the servers still run, because a worker needs them to exit cleanly."""
        for name in list(self.producers):
            self.stop_producer(name)
        if self.worker:
            self.processes.end(self.worker)

    def produce(self, *request: object, producer: str = "producer") -> Any:
        """Calls a method of `_producer.Producer`, and returns its result."""
        process = self.producers[producer]
        process.stdin.write(f"{json.dumps(request)}\n".encode())
        process.stdin.flush()
        answer = process.stdout.readline()
        if not answer:
            raise RuntimeError(f"{producer} exited: {self._tail(producer)}")
        return json.loads(answer)

    def until_logged(self, name: str, text: str) -> None:
        self._until(name, f"{name} prints {text!r}", lambda: text in self._log(name).read_text())

    def until_started(self, count: int) -> list[float]:
        """Waits until so many more runs have started, and returns their times in seconds."""
        file = self.folder / starts.FILE
        offset = self.started_count * starts.RECORD.size
        self.started_count += count
        size = self.started_count * starts.RECORD.size
        self._until("worker", f"{count} runs start", lambda: file.stat().st_size >= size)
        records = file.read_bytes()[offset:]
        times_s = [time_s for (time_s,) in starts.RECORD.iter_unpack(records)]
        if len(times_s) != count:
            raise RuntimeError(f"{len(times_s)} runs started instead of {count}")
        return times_s

    def cpu_ms(self) -> Figures:
        """What each party has used so far, with its child processes."""
        servers = [cost_so_far(pid).cpu_ms for pid in self.server_pids]
        worker = cost_so_far(self.worker.pid).cpu_ms if self.worker else 0.0
        client = sum(cost_so_far(producer.pid).cpu_ms for producer in self.producers.values())
        return {
            "all_cpu_ms": client + sum(servers) + worker,
            "client_cpu_ms": client,
            "servers_cpu_ms": sum(servers),
            "leader_cpu_ms": servers[0],
            "worker_cpu_ms": worker,
        }

    def _until(self, name: str, what: str, condition: Callable[[], bool]) -> None:
        try:
            until(what, condition, every_s=POLL_S)
        except TimeoutError as error:
            error.add_note(self._tail(name))
            raise

    def _log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def _tail(self, name: str) -> str:
        return self._log(name).read_text(errors="replace")[-2_000:]
