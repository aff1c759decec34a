"""Passes a worker process's counters to the benchmark, through a file."""

import json
import os
import threading
import time
from collections import Counter
from pathlib import Path


def publish(counts: Counter[str], path: Path) -> None:
    """Keeps the file up to date, and ends this process when its parent has gone."""
    parent = os.getppid()

    def repeat() -> None:
        written = None
        while os.getppid() == parent:
            if (now := dict(counts)) != written:
                path.with_suffix(".new").write_text(json.dumps(written := now))
                path.with_suffix(".new").replace(path)
            time.sleep(0.2)
        os._exit(1)

    threading.Thread(target=repeat, daemon=True).start()


def read(path: Path) -> Counter[str]:
    return Counter(json.loads(path.read_text()) if path.exists() else {})
