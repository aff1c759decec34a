"""File systems in image files, whose power can be cut.

An image holds only what its file system has sent to the loop device. A copy of it therefore lacks
whatever was still in the page cache, as a disk does after a power loss.
"""

import contextlib
import os
import secrets
import signal
import subprocess
from pathlib import Path

from tests.support.programs import require
from tests.support.waiting import until

IMAGE_BYTES = 2**30  # sparse


def run(program, *arguments):
    done = subprocess.run(
        [require(program), *arguments], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


class Disk:
    """A new image beside `folder`, mounted there. Unmounting it frees its loop device."""

    def __init__(self, folder, kind):
        self.folder, self._image = folder, folder.with_suffix(".img")
        self._copy, self._canary = folder.with_suffix(".copy"), None
        folder.mkdir()
        with self._image.open("xb") as file:
            file.truncate(IMAGE_BYTES)
        run(f"mkfs.{kind}", "-q", self._image)

    def __enter__(self):
        run("mount", "-o", "loop", self._image, self.folder)
        return self

    def __exit__(self, *error):
        def unmounted():  # A killed process closes its files a little later.
            subprocess.run(["umount", self.folder], capture_output=True, check=False)
            return not self.folder.is_mount()

        until(unmounted, f"{self.folder} is unmounted")

    def capture(self):
        """Copies the image at a time when the kernel writes nothing to it."""
        device = Path(run("findmnt", "-nvo", "SOURCE", self.folder).strip()).name
        counters = Path("/sys/block", device, "stat")

        def copied():
            before = counters.read_text().split()
            self._canary = self.folder / f"canary-{secrets.token_hex(4)}"
            self._canary.write_bytes(b"never synced")
            run("cp", "--sparse=always", self._image, self._copy)
            return before[8] == "0" and counters.read_text().split() == before  # 8: in flight

        until(copied, "the image is idle")

    def mount_copy(self):
        self.__exit__()
        self._copy.replace(self._image)
        self.__enter__()
        assert not self._canary.exists() or self._canary.read_bytes() != b"never synced"


def cut_power(disks, processes=()):
    """Ends the processes and their descendants, and takes the unsynced writes from the disks."""
    frozen = []
    try:
        for process in processes:
            process.send_signal(signal.SIGSTOP)
        for process in processes:
            if process.poll() is None:
                _freeze(process.pid, frozen)
        for disk in disks:
            disk.capture()
    finally:
        for pid in reversed(frozen):
            os.kill(pid, signal.SIGKILL)
    for process in processes:
        process.wait()
    for disk in disks:
        disk.mount_copy()


def _freeze(pid, frozen):
    """A frozen parent reaps no child, so the ids of its children stay theirs."""
    os.kill(pid, signal.SIGSTOP)
    frozen.append(pid)

    def read(name):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                yield (thread / name).read_text()

    until(lambda: all(s.rpartition(") ")[2][0] in "TZ" for s in read("stat")), f"{pid} has stopped")
    for child in " ".join(read("children")).split():
        _freeze(int(child), frozen)
