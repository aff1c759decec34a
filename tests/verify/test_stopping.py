"""A signal to `tocsin verify` makes every running drill clean up."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time

import pytest

pytestmark = pytest.mark.slow

PATIENCE_S = 60.0

# Runs three drills that start no cluster and never end. Pool processes import this program too.
PROGRAM = """
import asyncio, signal, sys
from dataclasses import replace
from pathlib import Path
from tocsin_node.verify import runner

class Endless:
    def __init__(self, scenario, seed, folder, say):
        self.seed = seed

    async def run(self):
        try:
            Path(f"started-{self.seed}").touch()
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.1)  # a second cancellation would end the cleanup here
            Path(f"stopped-{self.seed}").touch()

runner.SCENARIOS["brief"] = replace(runner.SCENARIOS["brief"], drill=Endless)

if __name__ == "__main__":
    # The test run may have inherited ignored signals.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    sys.exit(runner.main(runner.Options(1, ["brief"], seeds=3, at_once=int(sys.argv[1]))))
"""


@pytest.mark.parametrize(
    ("at_once", "send", "number"),
    [
        pytest.param(1, os.kill, signal.SIGTERM, id="serial-term"),
        pytest.param(1, os.kill, signal.SIGHUP, id="serial-hangup"),
        pytest.param(2, os.kill, signal.SIGTERM, id="parallel-term"),
        pytest.param(2, os.killpg, signal.SIGTERM, id="parallel-term-to-group"),
        pytest.param(2, os.killpg, signal.SIGINT, id="parallel-ctrl-c"),
    ],
)
def test_a_signal_stops_the_drills_and_reports_them_as_interrupted(at_once, send, number, tmp_path):
    def seeds(event):
        return sorted(int(path.name.partition("-")[2]) for path in tmp_path.glob(f"{event}-*"))

    (tmp_path / "program.py").write_text(PROGRAM)
    with subprocess.Popen(
        [sys.executable, "program.py", str(at_once)],
        cwd=tmp_path,
        env={**os.environ, "TMPDIR": str(tmp_path)},
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as verify:
        try:
            deadline = time.monotonic() + PATIENCE_S
            while len(seeds("started")) < at_once:
                assert verify.poll() is None
                assert time.monotonic() < deadline, "the drills have not started"
                time.sleep(0.02)
            send(verify.pid, number)
            assert verify.wait(PATIENCE_S) == 1
            assert seeds("stopped") == seeds("started") == [1, 2][:at_once]
            # The output ends only when the pool processes, which share it, have exited.
            output, _ = verify.communicate(timeout=PATIENCE_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(verify.pid, signal.SIGKILL)
    interrupted = [f"brief, seed {seed}: interrupted" for seed in (1, 2, 3)]
    assert json.loads(output)["not_held"] == interrupted
