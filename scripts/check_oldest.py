"""Runs the client, the CLI and workers from another environment against a real node.

Usage: python -m scripts.check_oldest PYTHON (see `make check-oldest`).
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.release.single_node import USER_PROGRAM, single_node

IMPORT_ALL = """
import importlib, pkgutil, tocsin
for module in pkgutil.walk_packages(tocsin.__path__, "tocsin."):
    if module.name != "tocsin.__main__":
        importlib.import_module(module.name)
"""


def main(python: str) -> None:
    subprocess.run([python, "-W", "error", "-c", IMPORT_ALL], check=True)
    with tempfile.TemporaryDirectory() as folder, single_node(Path(folder)) as cluster:
        cluster.start()
        subprocess.run([python, USER_PROGRAM, cluster.scratch.config], check=True, timeout=180)


if __name__ == "__main__":
    main(sys.argv[1])
