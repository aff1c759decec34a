"""The web process of a node; see `tocsin_node.web.process`. It ends when its stdin closes."""

import gc

if __name__ == "__main__":
    gc.disable()  # until the start is over: the modules being loaded are not garbage

import asyncio
import contextlib
import dataclasses
import os
import signal
import sys
from pathlib import Path

import msgspec
from starlette.applications import Starlette

from tocsin import _lazy_imports
from tocsin._specs.times import known_zone
from tocsin_node.config import ConfigError, UnknownNode, load
from tocsin_node.runlogs.membership import Membership
from tocsin_node.runtime.log_format import log_to_stderr
from tocsin_node.runtime.tasks import keep_running
from tocsin_node.runtime.threads import shorten_switch_interval
from tocsin_node.security.certs import CertificateError
from tocsin_node.security.settling import read_settled
from tocsin_node.web.serving import StartError, run
from tocsin_node.web.settings import Settings

ALARM_POLL_S = 1.0


def main(path: str, node_id: str, data_dir: str, log_level: str) -> int:
    try:
        config = read_settled(lambda: load(path), ConfigError)
        config = dataclasses.replace(config, data_dir=Path(data_dir))
        log_to_stderr(log_level, config.log.format)
        asyncio.run(run(Settings.of_node(config, node_id), _report_ready))
    except (ConfigError, UnknownNode, CertificateError, StartError) as error:
        _tell_node(" ".join(str(error).split()))
        return 1
    return 0


def _tell_node(line: str) -> None:
    """Writes without a buffer, so that nothing is left to flush at exit if the node has died."""
    with contextlib.suppress(BrokenPipeError):
        os.write(sys.stdout.fileno(), f"{line}\n".encode(errors="replace"))


def _report_ready(app: Starlette) -> None:
    loop, partial = asyncio.get_running_loop(), b""

    def stop() -> None:
        loop.remove_reader(sys.stdin)
        signal.raise_signal(signal.SIGTERM)

    def read_membership() -> None:
        nonlocal partial
        if not (data := os.read(sys.stdin.fileno(), 65536)):
            stop()
        *lines, partial = (partial + data).split(b"\n")
        for line in lines:
            app.state.node_link.update(msgspec.json.decode(line, type=Membership))

    async def report_alarms() -> None:
        last = ""
        while True:
            if (alarm := app.state.log_followers.alarm()) != last:
                _tell_node(last := alarm)
            await asyncio.sleep(ALARM_POLL_S)

    app.state.node_link.on_handed_over = stop
    loop.add_reader(sys.stdin, read_membership)
    _tell_node("")
    app.state.alarm_task = keep_running(report_alarms, "reporting alarms to the node")


if __name__ == "__main__":
    _lazy_imports.load_for_node()
    known_zone("UTC")  # The first zone loads tzdata.
    gc.freeze()
    gc.enable()
    shorten_switch_interval()
    sys.exit(main(*sys.argv[1:]))
