"""Runs `tocsin` commands as child processes that stop even if their parent is killed.

A child runs this module, which sends it SIGTERM when the parent's end of its stdin closes.
"""

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections import deque

from tocsin.cli import _output, main

LINES_KEPT = 20
# Settings meant for a deployment, which must not redirect a child or make children share a port.
FOREIGN = (
    "TOCSIN_ENDPOINTS",
    "TOCSIN_CREDENTIALS",
    "TOCSIN_DATA_DIR",
    "TOCSIN_WEB_URLS",
    "TOCSIN_HEALTH_PORT",
    "TOCSIN_LOG_FORMAT",
)


class Child:
    """One running command. Its warnings are printed, and its last lines kept for a failure."""

    def __init__(self, name: str, *arguments: str, verbose: bool) -> None:
        self.name = name
        self.ready = threading.Event()
        self._verbose = verbose
        self._hidden: deque[str] = deque(maxlen=LINES_KEPT)
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-u", "-m", __name__, *arguments],
            env={key: value for key, value in os.environ.items() if key not in FOREIGN},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            process_group=0,  # Ctrl-C goes to the parent, which stops its children in order
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in map(str.rstrip, self._process.stdout):
            if " ready: " in line:
                self.ready.set()
            if self._verbose or {"WARNING", "ERROR", "CRITICAL"} & {*line.upper().split()[:4]}:
                with contextlib.suppress(OSError):
                    _output.note(f"{self.name} | {line}")
            else:
                self._hidden.append(line)

    def exit_code(self) -> int | None:
        """None while it runs."""
        return self._process.poll()

    def failure(self) -> str:
        """Empty while it runs. Otherwise prints its last lines, and returns how it ended."""
        if self._process.poll() is None:
            return ""
        self._reader.join(1)
        for line in list(self._hidden):
            _output.note(f"{self.name} | {line}")
        return f"the {self.name} exited with code {self._process.returncode}"

    def terminate(self) -> None:
        self._process.terminate()

    def wait(self) -> None:
        self._process.wait()


def stop_with_parent() -> None:
    """Sends this process SIGTERM when the parent's end of its stdin closes."""

    def wait(pipe: int) -> None:
        os.read(pipe, 1)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=wait, args=(os.dup(0),), daemon=True).start()


if __name__ == "__main__":
    stop_with_parent()
    main()
