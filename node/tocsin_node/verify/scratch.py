"""A disposable cluster of node and worker processes in a temporary folder.

It signals only the processes that it started, by process id.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tocsin_node.runtime.ports import free_ports
from tocsin_node.security.provision import secure_in_place

STOP_PATIENCE_S = 10.0

RECORDER = """#!/bin/sh
# Notes each start of a command, then becomes the shell that runs it.
printf '%s %s %s %s %s\\n' "$(date +%s.%N)" "$TOCSIN_RUN" "$TOCSIN_ATTEMPT" \\
  "$TOCSIN_FENCING_TOKEN" "$TOCSIN_IDEMPOTENCY_KEY" >> '{effects}'
exec /bin/sh "$@"
"""


@dataclass(frozen=True)
class Effect:
    """One line that a command wrote into the effects file as it started."""

    time_s: float  # seconds since the epoch
    run: str
    attempt: int
    token: int
    key: str


class Scratch:
    """A cluster of `node_ids` on free loopback ports; settings are sections of cluster.yaml.

    With `settings` None it starts no nodes, and `node_ids` are those of an existing cluster. With
    `secured` it uses TLS and tokens, and `credentials` is a root admin's file.
    """

    launch: Callable[..., subprocess.Popen[bytes]] = subprocess.Popen  # tests replace it

    def __init__(
        self, folder: Path, node_ids: Iterable[str], settings: str | None, *, secured: bool = False
    ) -> None:
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        self.node_ids = tuple(node_ids)
        self.config = folder / "cluster.yaml"
        self.effects_file = folder / "effects.log"
        self.recorder = folder / "recording-sh"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.environment: dict[str, Mapping[str, str]] = {}  # extra variables, by process name
        self.through: dict[str, Sequence[str]] = {}  # wrapper command, by process name
        self.effects_file.touch()
        self.recorder.write_text(RECORDER.format(effects=self.effects_file))
        self.recorder.chmod(0o700)
        if settings is not None:
            self.config.write_text(_cluster_file(self.node_ids, settings))
        self.credentials = secure_in_place(self.config) if secured else None

    def start_node(self, node_id: str, *flags: str) -> int:
        """Starts a node and returns its process id."""
        arguments = ["-m", "tocsin_node", "--node", node_id, "-c", str(self.config_of(node_id))]
        if self.credentials and len(self.node_ids) == 1 and node_id not in self.processes:
            arguments.append("--new-cluster")
        return self.start(node_id, [*arguments, *flags])

    def config_of(self, node_id: str) -> Path:
        """The cluster file that a node is started with."""
        return self.config

    def start_worker(self, worker_id: str, *, slots: int) -> int:
        """Starts a shell worker and returns its process id."""
        arguments = ["-m", "tocsin", "-c", str(self.config), "worker", "shell"]
        return self.start(worker_id, [*arguments, "--id", worker_id, "--slots", str(slots)])

    def signal(self, name: str, number: signal.Signals) -> None:
        self.processes[name].send_signal(number)

    def kill(self, name: str) -> None:
        """Kills a process with SIGKILL and waits for it to exit."""
        self.processes[name].kill()
        self.processes[name].wait()

    def dead(self) -> dict[str, int]:
        """Exit codes of processes that have ended, by name."""
        codes = {name: process.poll() for name, process in self.processes.items()}
        return {name: code for name, code in codes.items() if code is not None}

    def stop(self) -> None:
        """Stops all running processes with SIGTERM, and kills those that do not exit in time."""
        running = [p for p in self.processes.values() if p.poll() is None]
        for process in running:
            process.send_signal(signal.SIGCONT)
            process.terminate()
        for process in running:
            try:
                process.wait(STOP_PATIENCE_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def effects(self) -> list[Effect]:
        """The starts that the commands have recorded so far."""
        lines = self.effects_file.read_text().splitlines()
        return [
            Effect(float(time), run, int(attempt), int(token), key)
            for time, run, attempt, token, key in (line.split(" ") for line in lines)
        ]

    def tail(self, name: str, lines: int = 15) -> str:
        """The last lines that a process has logged."""
        return "\n".join(self._log(name).read_text(errors="replace").splitlines()[-lines:])

    def start(self, name: str, arguments: list[str]) -> int:
        """Starts a Python process and returns its process id."""
        with self._log(name).open("ab") as log:
            process = self.launch(
                [*self.through.get(name, ()), sys.executable, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.client_environment() | dict(self.environment.get(name, {})),
                start_new_session=True,  # only this process gets Ctrl-C, and it stops the others
            )
        self.processes[name] = process
        return process.pid

    def client_environment(self) -> dict[str, str]:
        """The caller's environment, with its Tocsin settings replaced by this cluster's."""
        env = {key: value for key, value in os.environ.items() if not key.startswith("TOCSIN_")}
        if self.credentials is not None:
            env["TOCSIN_CREDENTIALS"] = str(self.credentials)
        return env

    def _log(self, name: str) -> Path:
        return self.folder / f"{name}.log"


def _cluster_file(node_ids: tuple[str, ...], settings: str) -> str:
    ports = iter(free_ports(2 * len(node_ids)))
    nodes = "\n".join(
        f'  - {{id: {node_id}, raft: "127.0.0.1:{next(ports)}", api: "127.0.0.1:{next(ports)}"}}'
        for node_id in node_ids
    )
    return f"version: 1\ncluster_id: demo\nnodes:\n{nodes}\ndata_dir: data\n{settings}"
