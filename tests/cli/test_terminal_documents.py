"""On a terminal, JSON and YAML escape what could affect the display, and keep their value."""

import asyncio
import os
import pty
import subprocess
import sys
import tty

import pytest
import yaml

from tests.support.access import teams  # noqa: F401

TEXT = "caf\xe9 \u202etxt.exe\nsecond line"


def printed(command, *, on_terminal):
    if not on_terminal:
        return subprocess.run(command, capture_output=True, check=True).stdout.decode()
    reader, writer = pty.openpty()
    try:
        tty.setraw(writer)
        subprocess.run(command, stdout=writer, check=True, timeout=60)
        os.write(writer, b"\0")
        output = b""
        while not output.endswith(b"\0"):
            output += os.read(reader, 65_536)
        return output[:-1].decode()
    finally:
        os.close(reader)
        os.close(writer)


@pytest.mark.slow
@pytest.mark.parametrize("line", ["get -o json", "get -o yaml", "export", "export -o json"])
async def test_a_direction_override_is_escaped_only_on_a_terminal(teams, line):  # noqa: F811
    await teams.root.create("red/a", description=TEXT)
    command = [sys.executable, "-m", "tocsin", "job", *line.split(), "red/a"]
    command += ["--credentials", str(teams.cluster.admin_file)]
    shown = await asyncio.to_thread(printed, command, on_terminal=True)
    piped = await asyncio.to_thread(printed, command, on_terminal=False)
    assert ("\u202e" in shown, "\u202e" in piped) == (False, True)
    assert yaml.safe_load(shown) == yaml.safe_load(piped)
