"""Builds the image from deploy/Dockerfile and runs it with podman. Needs root.

Each `Engine` has its own storage, and its own network, mount and PID namespaces. It has no route
to the outside, it cannot create a cgroup, and everything in it ends with it.
"""

import contextlib
import fcntl
import json
import os
import resource
import ssl
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.programs import require
from tests.support.waiting import PATIENCE_S, until

ROOT = Path(__file__).resolve().parents[2]
CACHE = (ROOT / ".tools/containers").resolve()
BASE = "localhost/tocsin-base:local"
IMAGE = "localhost/tocsin:local"
UID = 1234  # the user who runs Compose
NETWORK = "tocsin"  # its containers resolve each other's names and aliases
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
BASE_PATH = f"/usr/local/bin:{SYSTEM_PATH}"
LOCKED_DOWN = "--read-only --read-only-tmpfs=false --cap-drop ALL --security-opt no-new-privileges"

# crun refuses a mix of cgroup versions, so it sees only version 2, and cannot write to it.
_MOUNTS = """
mount -t cgroup2 -o ro none /sys/fs/cgroup
mount -t tmpfs none /dev/shm
"""
_CONTAINERS_CONF = """
[containers]
cgroups = "disabled"
default_ulimits = ["nofile={files}:{files}", "nproc=8192:8192"]
log_driver = "k8s-file"
[network]
network_backend = "netavark"
network_config_dir = "{folder}/networks"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "crun"
tmp_dir = "{folder}/tmp"
"""
_STORAGE_CONF = """
[storage]
driver = "overlay"
graphroot = "{storage}"
runroot = "{folder}/run"
[storage.options]
additionalimagestores = {shared}
"""


def build():
    """Builds the image and returns its id. The layers are kept in .tools, and reused."""
    for program in ("podman", "crun", "tini", "ip"):
        require(program)
    if os.geteuid() != 0 or not (CACHE / ".installed").exists():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(
            "containers need root and a base image: run make test-containers"
        )
    with (CACHE / "lock").open("w") as lock, tempfile.TemporaryDirectory() as name:
        fcntl.flock(lock, fcntl.LOCK_EX)
        folder = Path(name)
        # The build installs packages, so it keeps the machine's network and pip's package source.
        bundle = os.environ.get("PIP_CERT") or ssl.get_default_verify_paths().cafile
        pip = [sys.executable, "-m", "pip", "config", "get", "global.index-url"]
        index = os.environ.get("PIP_INDEX_URL") or _run(pip, check=False).stdout.strip()
        (folder / "pip.conf").write_text(
            "[global]\ncert = /etc/pip.crt\n" + (f"index-url = {index}\n" if index else "")
        )
        script = f"""{_MOUNTS}
            podman image prune --all --force --filter until=24h
            podman image exists {BASE} ||
              podman import --change ENV=PATH={BASE_PATH} .tools/containers/base.tar {BASE}
            podman build --layers --format docker --pull=never --isolation chroot --network host \\
              --volume {folder}/pip.conf:/etc/pip.conf:ro --volume {bundle}:/etc/pip.crt:ro \\
              --build-arg BASE={BASE} --build-arg TOCSIN_UID={UID} \\
              --iidfile {folder}/id --file deploy/Dockerfile .
        """
        env = _configure(folder, CACHE / "images", shared=[])
        unshare = ["unshare", "--mount", "--cgroup", "sh", "-ec", script]
        _run(unshare, cwd=ROOT, env=env, timeout=None)
        return (folder / "id").read_text().strip().removeprefix("sha256:")


class Engine:
    """A machine with podman, IMAGE and NETWORK. Create it with `engine`.

    Attributes:
        enter: the prefix that runs a program on this machine, given `env`.
        folder: for the test's files, and where commands run.
    """

    def __init__(self, folder, env, pid, cleanup):
        self.folder = folder
        self.env = env
        namespaces = ["--net", "--mount", "--cgroup", f"--pid=/proc/{pid}/ns/pid_for_children"]
        self.enter = ["nsenter", f"--target={pid}", *namespaces, f"--wdns={folder}"]
        self._cleanup = cleanup

    def run(self, command, *, check=True, timeout=3 * PATIENCE_S):
        """Runs shell lines."""
        arguments = [*self.enter, "sh", "-ec", command]
        return _run(arguments, env=self.env, check=check, timeout=timeout)

    def json(self, command):
        return json.loads(self.run(command).stdout)

    def start(self, command, log):
        """Starts a program in the background. It ends with the engine, at the latest."""
        with (self.folder / log).open("ab") as file:
            process = subprocess.Popen(
                [*self.enter, "sh", "-ec", f"exec {command}"],
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        self._cleanup.callback(process.wait)
        return process

    def inspect(self, container):
        return self.json(f"podman container inspect {container}")[0]

    def logs(self):
        each = "echo --- $name; podman logs --tail 40 $name 2>&1"
        names = "podman ps --all --format '{{.Names}}'"
        return self.run(f"for name in $({names}); do {each}; done", check=False).stdout

    def serve(self):
        """Serves Docker's API at DOCKER_HOST, and runs health checks, as systemd would."""
        self.env["DOCKER_HOST"] = "unix:///run/podman.sock"
        self.start(f"podman system service --time 0 {self.env['DOCKER_HOST']}", "podman.log")
        until(lambda: self.run("test -S /run/podman.sock", check=False).returncode == 0)
        check = "podman ps --quiet | xargs -r -n 1 podman healthcheck run"
        self.start(f"sh -c 'while sleep 2; do {check}; done'", "health.log")


@contextlib.contextmanager
def engine(folder, image):
    """An engine with the image that `build` returned. Prints the containers' logs at the end."""
    # Not in `folder`: the paths of sockets are limited to about 100 characters.
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as cleanup:
        env = _configure(Path(name), Path(name, "storage"), shared=[str(CACHE / "images")])
        # When its input closes, the first process ends, and the kernel kills all others.
        script = (
            f"{_MOUNTS}mount -t tmpfs none /run\nip link set lo up\necho ready\nexec tini -- cat"
        )
        namespaces = ["--net", "--mount", "--cgroup", "--pid", "--fork", "--mount-proc"]
        first = subprocess.Popen(
            ["unshare", *namespaces, "sh", "-ec", script],
            env=env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        with first:
            assert first.stdout.readline() == b"ready\n", "cannot create the namespaces"
            created = Engine(folder, env | {"HOME": str(folder)}, first.pid, cleanup)
            created.run(f"podman tag {image} {IMAGE}; podman network create {NETWORK}")
            try:
                yield created
            finally:
                print(created.logs())


def _configure(folder, storage, *, shared):
    """Writes podman's configuration, and returns an environment that selects it."""
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)  # podman's default may be higher
    (folder / "containers.conf").write_text(_CONTAINERS_CONF.format(folder=folder, files=files))
    (folder / "storage.conf").write_text(
        _STORAGE_CONF.format(folder=folder, storage=storage, shared=json.dumps(shared))
    )
    return {
        "PATH": f"{Path(sys.executable).parent}:{SYSTEM_PATH}",
        "LANG": "C.UTF-8",
        "CONTAINERS_CONF": str(folder / "containers.conf"),
        "CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"),
    }


def _run(arguments, *, check=True, timeout=PATIENCE_S, **options):
    done = subprocess.run(
        arguments,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
        **options,
    )
    if check and done.returncode:
        output = done.stdout + done.stderr
        raise RuntimeError(f"{arguments[-1]} exited with {done.returncode}\n{output[-8000:]}")
    return done
