"""CPU per shell run of `true`: python -m bench.shell_cpu [PYTHON_OF_ANOTHER_RELEASE]

Counts the worker and its monitor processes, but not the command itself. Workers take turns on
one node, so that they see the same background load.
"""

import contextlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tocsin import Client, Job, OverlapPolicy
from tocsin._platform.process import processes
from tocsin.workers.shell_payload import ShellPayload
from tocsin_node.verify.scratch import Scratch

RUNS = 500


def cpu_s(worker: int) -> float:
    pids = [each.pid for each in processes() if worker in (each.pid, each.parent)]
    stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        scratch = Scratch(Path(folder), ["n1"], "")
        stack.callback(scratch.stop)
        scratch.start_node("n1")
        client = stack.enter_context(Client(str(scratch.config), timeout=60))
        workers = {}
        for name, python in zip(("this", "other"), [sys.executable, *sys.argv[1:]], strict=False):
            job = Job(
                name=name,
                queue=name,
                handler="shell",
                payload=ShellPayload("true").to_json_bytes(),
                overlap_policy=OverlapPolicy.ALLOW,
            )
            client.apply_job(job)
            command = [python, "-m", "tocsin", "-c", str(scratch.config), "worker", "shell"]
            worker = stack.enter_context(subprocess.Popen([*command, "--queue", name]))
            stack.callback(worker.kill)
            client.trigger(name).wait(timeout=60, check=True)
            workers[name] = (worker.pid, cpu_s(worker.pid))
        for _ in range(RUNS):
            for name in workers:
                client.trigger(name).wait(timeout=60, check=True)
        for name, (pid, before) in workers.items():
            print(f"{name} release: {(cpu_s(pid) - before) / RUNS * 1000:.2f} ms per run")


if __name__ == "__main__":
    main()
