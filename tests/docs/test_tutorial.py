"""Follows the tutorial, and compares each command's output with the text block below it."""

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from tests.docs.pages import Block, block, blocks
from tests.docs.reader import TIMEOUT_S, until
from tocsin import Client
from tocsin_node.runtime.ports import free_ports

LINE_BUFFERING = "import sys\nsys.stdout.reconfigure(line_buffering=True)\n"
KEEPS_RUNNING = re.compile(r"^tocsin dev | &$")
VARIES = re.compile(r"manual-[\w-]+|CES?T|\d{4}-[\d-]+( [\d:,]+)?|(?<=[:#n])\d+|(?<=term )\d+")

# After the tutorial, its team adds commands and requests. One built-in worker runs them at first,
# and then two, so that the commands cannot read the sender's secrets.
JOB_FILE = """\
# jobs/nightly.yaml
- &nightly
  job: pay/import-payments
  cron: "0 1 * * *"
  queue: pay
  command: echo "payments until $TOCSIN_NOMINAL_TIME"
- <<: *nightly
  job: pay/summary
  cron: "0 2 * * *"
  needs: [import-payments]
- job: pay/backup
  cron: "0 3 * * *"
  queue: pay
  command: tar -czf shop.tar.gz shop.py
  cwd: ..
- job: pay/expire
  every: 15m
  queue: pay
  http: {url: "http://127.0.0.1:8000/reminders/acme", method: DELETE}
"""
AS_WORKER = "--queue pay --credentials pay-worker.cred"
LOCAL = "--allow-network 127.0.0.0/8"
TRY_THEM = """\
tocsin job trigger backup --wait
tocsin job trigger expire --wait
tocsin notification test ops
"""
ONE_WORKER = f"""\
tocsin worker all {AS_WORKER} {LOCAL} &
tocsin job validate -f jobs/
tocsin job diff -f jobs/    # exits 9
tocsin job apply -f jobs/
tocsin job preview summary -n 1
{TRY_THEM}"""
TWO_WORKERS = f"""\
tocsin worker shell {AS_WORKER} &
tocsin worker all http notify {AS_WORKER} {LOCAL} &
{TRY_THEM}"""
AFTERWARDS = [
    Block("yaml", JOB_FILE, has_own_test=True),
    Block("sh", ONE_WORKER, has_own_test=True),
    Block("text", "alert: test ...\n... pay/import-payments ...\n", has_own_test=True),
    Block("sh", TWO_WORKERS, has_own_test=True),
    Block("text", "alert: test ...\n", has_own_test=True),
]


def shows(output, shown):
    """Whether the output has the shown lines in order. `...` stands for text that is left out."""
    actual = iter(" ".join(VARIES.sub("*", line).split()) for line in output.splitlines())
    for line in shown.splitlines():
        parts = " ".join(VARIES.sub("*", line).split()).split("...")
        if line != "..." and not any(re.fullmatch(pattern(parts), each) for each in actual):
            return False
    return True


def pattern(parts):
    return ".*".join(map(re.escape, parts))


@pytest.mark.parametrize(
    ("shown", "expected"),
    [
        ("state  SUCCEEDED\n...\nconnected to n3", True),
        ("state  FAILED", False),
        ("connected to n1\nstate  SUCCEEDED", False),
    ],
)
def test_output_is_compared(shown, expected):
    assert shows("state SUCCEEDED\ncause TRIGGER\nconnected to n1\n", shown) is expected


class Terminals(ExitStack):
    """Runs commands in one folder. Closing it stops those that keep running, newest first."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith("TOCSIN_")}
        self.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environment["no_proxy"] = "127.0.0.1"
        # A terminal gets whole lines at once. Unbuffered, a log line could divide a printed one.
        (start_up := folder / ".terminal").mkdir(exist_ok=True)
        (start_up / "sitecustomize.py").write_text(LINE_BUFFERING)
        self.environment["PYTHONPATH"] = str(start_up)
        self.environment.pop("PYTHONUNBUFFERED", None)
        self.processes = {}  # by command
        self.outputs = {}  # each command's output file, and its size before the current block

    def follow(self, script):
        """Runs a block, and returns whether its commands exited as documented."""
        self.outputs = {path: path.stat().st_size for path in self.outputs}
        for line in script.splitlines():
            if line.startswith("export "):
                self.environment.update([line.removeprefix("export ").split("=")])
                continue
            prefix = "" if line.startswith("kill ") else "exec env "  # kill is a builtin
            path = self.folder / f"output-{len(self.outputs)}"
            self.outputs[path] = 0
            with path.open("ab") as output:
                process = subprocess.Popen(
                    ["bash", "-c", prefix + line.removesuffix(" &")],
                    cwd=self.folder,
                    env=self.environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                )
            self.callback(stop, process)
            self.processes[line] = process
            code = re.search(r"# exits (\d+)", line)
            expected = int(code[1]) if code else 0
            if not KEEPS_RUNNING.search(line) and process.wait(TIMEOUT_S) != expected:
                return False
        return True

    def stop_command(self, start):
        (process,) = (each for line, each in self.processes.items() if line.startswith(start))
        stop(process)

    def printed(self):
        """What all programs have printed since the current block began, the oldest one's first."""
        parts = (path.read_bytes()[start:] for path, start in self.outputs.items())
        return b"\n".join(parts).decode()


def stop(process):
    process.send_signal(signal.SIGTERM)
    try:
        process.wait(TIMEOUT_S)
    finally:
        process.kill()


def free_address(_):
    """An address of its own, so that the three ports after the reserved one are free too."""
    (port,) = free_ports(1)
    return f"127.1.{port // 256}.{port % 256}:{port}"


def leader_pid(folder):
    with Client(credentials=folder / "prod/admin.cred", timeout=TIMEOUT_S) as client:
        return client.cluster_status(client.cluster_status().leader_id).process_id


def test_the_tutorial_has_the_jobs_of_the_guide():
    guide = [block("guide/jobs.md", part) for part in ("# billing.py", "def remind")]
    assert block("tutorial.md", "# billing.py") == "\n\n".join(guide)


def test_the_tutorial_prints_what_it_shows(tmp_path):
    (port,) = free_ports(1)
    with Terminals(tmp_path) as terminals:
        for written in [*blocks("docs/tutorial.md"), *AFTERWARDS]:
            step = replace(written, text=re.sub(r"\b8000\b", str(port), written.text))
            print(step.text)
            if step.file:
                (tmp_path / step.file).parent.mkdir(exist_ok=True)
                (tmp_path / step.file).write_text(step.text)
            elif step.language == "text":
                try:
                    until(lambda s=step: shows(terminals.printed(), s.text), "the shown output")
                finally:
                    print(f"printed:\n{terminals.printed()}")
            elif step.text == "tocsin cluster status\n":
                until(lambda s=step: terminals.follow(s.text), "a healthy cluster")
            else:
                if "cluster init" in step.text:
                    terminals.close()  # "Now stop tocsin dev"
                if step.text == ONE_WORKER:
                    terminals.stop_command("tocsin worker notify")
                if step.text == TWO_WORKERS:
                    terminals.stop_command("tocsin worker all --queue")
                script = re.sub(r"localhost:\d+", free_address, step.text)
                if "kill -9 PID" in script:
                    script = script.replace("PID", str(leader_pid(tmp_path)))
                assert terminals.follow(script), terminals.printed()
