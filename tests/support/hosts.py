"""Hosts as network namespaces, each with its own name, address and home folder. Needs root.

The bridge lives in a namespace of its own, and no namespace has a route to the outside.
"""

import contextlib
import json
import os
import secrets
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, TypeVar

from tests.support import waiting

PATIENCE_S = 60.0
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
NETWORK_PAGE = Path(__file__).resolve().parents[2] / "docs/operations/network.md"

# Runs in private mount and UTS namespaces, so the machine's own files and name are not affected.
_ENTER = """
mount --bind "$1/hosts" /etc/hosts
mount --bind "$1/resolv.conf" /etc/resolv.conf
hostname "$2"
exec sh -ec "$3"
"""

_T = TypeVar("_T")


def missing_requirement() -> str:
    """Why hosts cannot be created here, or an empty string."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    absent = [name for name in ("ip", "haproxy") if not shutil.which(name, path=SYSTEM_PATH)]
    return f"{' and '.join(absent)} not found: install iproute2 and haproxy" if absent else ""


class Host:
    """One machine. Commands are shell lines, run in its home folder with `env`."""

    def __init__(self, network: Network, name: str, number: int) -> None:
        self.name = name
        self.address = f"192.0.2.{number}"
        self.home = network.folder / name
        self.log = network.folder / f"{name}.log"
        self.env = {
            "PATH": f"{network.programs}:{SYSTEM_PATH}",
            "HOME": str(self.home),
            "LANG": "C.UTF-8",
        }
        self._network = network
        self._port = f"port{number}"
        self._namespace = network.namespace(str(number))
        self.home.mkdir()
        peer = f"peer name eth0 netns {self._namespace}"
        _ip(f"-n {network.switch} link add {self._port} type veth {peer}")
        _ip(f"-n {self._namespace} address add {self.address}/24 dev eth0")
        _ip(f"-n {self._namespace} link set lo up")
        _ip(f"-n {self._namespace} link set eth0 up")
        self.restore()

    def run(self, command: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            self._arguments(command),
            cwd=self.home,
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        if check and done.returncode:
            output = done.stdout + done.stderr
            raise RuntimeError(f"{self.name}: {command} exited with {done.returncode}\n{output}")
        return done

    def json(self, command: str, *, check: bool = True) -> Any:
        """The JSON output of a tocsin command."""
        return json.loads(self.run(f"{command} -o json", check=check).stdout)

    def start(self, command: str) -> subprocess.Popen[bytes]:
        """Starts one program in the background, with its output in `log`."""
        with self.log.open("ab") as log:
            process = subprocess.Popen(
                self._arguments(f"exec env {command}"),
                cwd=self.home,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._network.processes.append(process)
        return process

    def start_load_balancer(self, hosts: Iterable[Host] = ()) -> None:
        """Starts HAProxy with the documented configuration, or with three other hosts."""
        config = NETWORK_PAGE.read_text().split("```haproxy\n")[1].split("```")[0]
        for letter, host in zip("abc", hosts, strict=False):
            config = config.replace(f" {letter}.example", f" {host.name}")
        (self.home / "haproxy.cfg").write_text(config)
        self.start("haproxy -db -f haproxy.cfg")

    def cut(self) -> None:
        """Drops all packets at the switch. Neither side sees a TCP reset or a lost carrier."""
        _ip(f"-n {self._network.switch} link set {self._port} nomaster")

    def restore(self) -> None:
        _ip(f"-n {self._network.switch} link set {self._port} master bridge0 up")

    def block(self, others: Iterable[Host]) -> None:
        """Silently drops this host's packets to others, as a firewall would."""
        for other in others:
            nowhere = "lladdr 02:00:00:00:00:00 dev eth0 nud permanent"
            _ip(f"-n {self._namespace} neighbour replace {other.address} {nowhere}")

    def _arguments(self, command: str) -> list[str]:
        enter = ["ip", "netns", "exec", self._namespace, "unshare", "--mount", "--uts"]
        return [*enter, "sh", "-ec", _ENTER, "sh", str(self._network.folder), self.name, command]


class Network:
    """Hosts on one switch, which resolve each other's names. Create it with `network`."""

    def __init__(self, folder: Path, programs: Path, cleanup: contextlib.ExitStack) -> None:
        self.folder = folder
        self.programs = programs
        self.hosts: dict[str, Host] = {}
        self.processes: list[subprocess.Popen[bytes]] = []
        self._prefix = f"tocsin-{os.getpid()}-{secrets.token_hex(3)}"
        self._cleanup = cleanup
        self.switch = self.namespace("switch")
        _ip(f"-n {self.switch} link add bridge0 up type bridge")
        (folder / "hosts").write_text("127.0.0.1 localhost\n")
        (folder / "resolv.conf").write_text("nameserver 127.0.0.1\n")

    def add(self, name: str) -> Host:
        """Adds a host. Running programs can resolve its name at once."""
        host = self.hosts[name] = Host(self, name, len(self.hosts) + 1)
        with (self.folder / "hosts").open("a") as names:
            names.write(f"{host.address} {name}\n")
        return host

    def copy(self, source: Path, target: str) -> None:
        """Stands in for `scp -r SOURCE HOST:PATH`."""
        name, _, path = target.partition(":")
        subprocess.run(["cp", "-r", source, self.hosts[name].home / path], check=True)

    def namespace(self, suffix: str) -> str:
        name = f"{self._prefix}-{suffix}"
        _ip(f"netns add {name}")
        self._cleanup.callback(_delete, name)
        return name

    def logs(self) -> str:
        logged = [host for host in self.hosts.values() if host.log.exists()]
        return "\n".join(f"--- {host.name}\n{host.log.read_text()[-3000:]}" for host in logged)


@contextlib.contextmanager
def network(folder: Path, programs: Path) -> Iterator[Network]:
    """An empty network whose hosts have `programs` on their PATH. Also cleans up after SIGTERM."""
    with contextlib.ExitStack() as cleanup:
        previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
        cleanup.callback(signal.signal, signal.SIGTERM, previous)
        created = Network(folder, programs, cleanup)
        try:
            yield created
        finally:
            for process in created.processes:
                process.kill()
                process.wait()


def until(what: str, condition: Callable[[], _T]) -> _T:
    return waiting.until(condition, what)


def healthy_leader(client: Host) -> str:
    """Waits until every node is healthy, and returns the leader's id."""

    def leader() -> str:
        done = client.run("tocsin cluster status -o name", check=False)
        return "" if done.returncode else done.stdout.strip()

    return until("the cluster is healthy", leader)


def _delete(namespace: str) -> None:
    """Kills what still runs in a namespace, such as a worker's commands, and deletes it."""
    for pid in _ip(f"netns pids {namespace}").split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)
    _ip(f"netns delete {namespace}")


def _ip(arguments: str) -> str:
    return subprocess.check_output(["ip", *arguments.split()], env={"PATH": SYSTEM_PATH}, text=True)
