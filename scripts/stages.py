"""Runs shell commands as named stages, continues after failures, and prints a summary.

`.ci/run` and `scripts/chaos.sh` list their stages. Each stage has three files in the folder:
NAME.log is its output so far, NAME.json its result, and NAME.tests has a line for each pytest
session (see tests/stage_report.py).
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

POLL_S = 0.1
FILES_SHOWN = 20
FAILURES_SHOWN = 20  # for each stage
STARTS = {
    "--stage": "a stage that starts after the previous one",
    "--background": "a stage that the following ones do not wait for",
    "--alone": "a stage that also waits for those in the background",
}


@dataclass(frozen=True)
class Result:
    outcome: str = "not run"
    wall_s: float = 0.0
    cpu_s: float = 0.0  # of the command, and of the descendants that their parents waited for
    commit: str = ""

    @property
    def passed(self) -> bool:
        return self.outcome == "passed"


class Stage:
    def __init__(self, folder: Path, start: str, name: str, command: str) -> None:
        self.start, self.name, self.command = start, name, command
        self.log = folder / f"{name}.log"
        self.result_file = folder / f"{name}.json"
        self.tests_file = folder / f"{name}.tests"

    def result(self) -> Result:
        try:
            return Result(**json.loads(self.result_file.read_text()))
        except FileNotFoundError, ValueError:
            return Result()

    def sessions(self) -> list[Any]:
        lines = self.tests_file.read_text().splitlines() if self.tests_file.exists() else []
        return [json.loads(line) for line in lines]

    def clear(self) -> None:
        for file in self.log, self.result_file, self.tests_file:
            file.unlink(missing_ok=True)


class Running:
    """A stage's process group. It writes to a file, so a process that it leaves blocks nobody."""

    def __init__(self, stage: Stage) -> None:
        self.stage, self._printed = stage, 0
        self._commit = subprocess.getoutput("git describe --always --dirty 2>/dev/null")  # noqa: S605
        self._start_s = time.monotonic()
        with stage.log.open("ab") as log:
            self._process = subprocess.Popen(
                ["bash", "-euo", "pipefail", "-c", stage.command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | {"TOCSIN_STAGE_REPORT": str(stage.tests_file.resolve())},
                process_group=0,
            )

    def send(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, number)

    def reap(self, *, stopped: bool) -> bool:
        """Stores the result and returns True, if the command has ended."""
        pid, status, usage = os.wait4(self._process.pid, os.WNOHANG)
        if pid:
            code = self._process.returncode = os.waitstatus_to_exitcode(status)
            outcome = "stopped" if stopped else f"FAILED ({code})" if code else "passed"
            times = time.monotonic() - self._start_s, usage.ru_utime + usage.ru_stime
            self.stage.result_file.write_text(
                json.dumps(asdict(Result(outcome, *times, self._commit)))
            )
        return bool(pid)

    def print_new_output(self) -> None:
        with self.stage.log.open("rb") as log:
            log.seek(self._printed)
            self._printed += sys.stdout.buffer.write(log.read())
        sys.stdout.buffer.flush()


class Runner:
    def __init__(self) -> None:
        self._running: list[Running] = []
        self._background: list[Running] = []  # whose output has not been printed
        self._stopped = False

    def run(self, stages: list[Stage]) -> None:
        signal.signal(signal.SIGINT, self._stop)  # If it stayed ignored, stages would ignore it.
        for number in signal.SIGTERM, signal.SIGHUP:
            if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                signal.signal(number, self._stop)
        for stage in stages:
            if stage.start == "--alone":
                self._follow_background()
            if self._stopped:
                break
            print(f"\n>>> {stage.name}: {stage.command}\n>>> log: {stage.log}", flush=True)
            self._running.append(running := Running(stage))
            if self._stopped:  # while it started
                running.send(signal.SIGINT)
            if stage.start == "--background":
                self._background.append(running)
            else:
                self._follow(running)
        self._follow_background()

    def _stop(self, number: int, frame: object) -> None:
        """Interrupts the stages, so that tests stop their nodes. A further Ctrl-C kills them."""
        is_repeated, self._stopped = self._stopped, True
        if number == signal.SIGINT or not is_repeated:
            for running in self._running:
                running.send(signal.SIGKILL if is_repeated else signal.SIGINT)

    def _follow_background(self) -> None:
        for running in self._background:
            print(f"\n>>> output of {running.stage.name}", flush=True)
            self._follow(running)
        self._background.clear()

    def _follow(self, running: Running) -> None:
        while running in self._running:
            running.print_new_output()
            time.sleep(POLL_S)
            self._running = [each for each in self._running if not each.reap(stopped=self._stopped)]
        running.print_new_output()
        print(f">>> {running.stage.name}: {running.stage.result().outcome}", flush=True)


def print_tests(stages: list[Stage]) -> None:
    seconds: Counter[tuple[str, str]] = Counter()
    cpu: Counter[tuple[str, str]] = Counter()
    for stage in stages:
        for session in stage.sessions():
            for path, (wall_s, cpu_s) in session["files"].items():
                seconds[path, stage.name] += wall_s
                cpu[path, stage.name] += cpu_s
    if seconds:
        print(f"\n{'Wall':>7} {'CPU':>7}  Slowest files")
    for (path, name), wall_s in seconds.most_common(FILES_SHOWN):
        print(f"{minutes(wall_s)} {minutes(cpu[path, name])}  {path} ({name})")


def print_table(stages: list[Stage], played: list[Stage], wall_s: float) -> None:
    print(f"\n{'Stage':16} {'Result':12} {'Wall':>7} {'CPU':>7}")
    for stage in stages:
        result = stage.result()
        note = "" if stage in played else f"  earlier, at {result.commit or 'an unknown commit'}"
        times = f"{minutes(result.wall_s)} {minutes(result.cpu_s)}"
        print(f"{stage.name:16} {result.outcome:12} {times}{note}")
    cpu_s = sum(stage.result().cpu_s for stage in played)
    print(f"{'This run':29} {minutes(wall_s)} {minutes(cpu_s)}")


def print_left_out(stages: list[Stage], repeat: str) -> None:
    if stages:
        print(f"\nNot run, and left to `{repeat}--all`:")
        print_commands(stages)


def print_commands(stages: list[Stage]) -> None:
    print(*(f"{stage.name:16} {stage.command}" for stage in stages), sep="\n")


def print_repeats(stage: Stage, repeat: str) -> None:
    print(f"\nTo repeat {stage.name} (log: {stage.log}):\n  {repeat}{stage.name}")
    commands = [command for session in stage.sessions() for command in session["repeat"]]
    for command in commands[:FAILURES_SHOWN]:
        print(f"  {command}")
    if len(commands) > FAILURES_SHOWN:
        print(f"  and {len(commands) - FAILURES_SHOWN} more in {stage.tests_file}")


def minutes(seconds: float) -> str:
    return "{:4}:{:02}".format(*divmod(round(seconds), 60))


class AddStage(argparse.Action):
    def __call__(self, parser: Any, options: Any, values: Any, start: str | None = None) -> None:
        options.stages.append((start, *values))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only these stages")
    parser.add_argument("--list", action="store_true", help="print the stages")
    parser.add_argument("--continue", dest="resume", action="store_true", help="skip passed stages")
    parser.add_argument("--all", action="store_true", help="run the stages of --only-in-all too")
    parser.add_argument("--only-in-all", default="", metavar="NAMES", help="separated by spaces")
    parser.add_argument("--folder", type=Path, required=True, help="for logs and results")
    parser.add_argument("--repeat", required=True, help="the command for a stage, up to its name")
    parser.set_defaults(stages=[])
    for start, text in STARTS.items():
        parser.add_argument(start, action=AddStage, nargs=2, metavar=("NAME", "COMMAND"), help=text)
    options = parser.parse_intermixed_args()

    stages = [Stage(options.folder, *each) for each in options.stages]
    known = [stage.name for stage in stages]
    optional = options.only_in_all.split()
    if unknown := {*options.names, *optional} - set(known):
        parser.exit(2, f"no stage {min(unknown)!r}; the stages are: {' '.join(known)}\n")
    stages = [stage for stage in stages if stage.name in (options.names or known)]
    is_default = not (options.names or options.all)
    left_out = [stage for stage in stages if is_default and stage.name in optional]
    stages = [stage for stage in stages if stage not in left_out]
    if options.list:
        print_commands(stages)
        print_left_out(left_out, options.repeat)
        return 0

    options.folder.mkdir(parents=True, exist_ok=True)
    played = [stage for stage in stages if not (options.resume and stage.result().passed)]
    for stage in played:
        stage.clear()
    start_s = time.monotonic()
    Runner().run(played)
    print_tests(stages)
    print_table(stages, played, time.monotonic() - start_s)
    print_left_out(left_out, options.repeat)
    for stage in played:
        if stage.log.exists() and not stage.result().passed:
            print_repeats(stage, options.repeat)
    return 0 if all(stage.result().passed for stage in stages) else 1


if __name__ == "__main__":
    sys.exit(main())
