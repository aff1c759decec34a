"""Explains how to install an optional part of Tocsin."""

import importlib.util
import shlex
import sys


def install_hint(extra: str) -> str:
    """Names this interpreter, because the `pip` on the PATH may belong to another environment."""
    python = shlex.quote(sys.executable)
    has_pip = importlib.util.find_spec("pip") is not None  # uv creates environments without it
    install = f"{python} -m pip install" if has_pip else f"uv pip install --python {python}"
    return f"in Tocsin's checkout, run {install} '.[{extra}]'"
