"""The real command line on virtual time, and the commands that its output advises."""

import contextlib
import importlib
import pkgutil
import re
import shlex
import sys
from datetime import datetime
from types import SimpleNamespace
from unittest import mock

from click.testing import CliRunner

from tocsin._deploy import batches
from tocsin.cli import cli, job
from tocsin.cli._options import Settings
from tocsin.client import Client
from tocsin.client._portal import Portal

POLLS_MAX = 8  # after which the user interrupts a command that waits
# The commands that start or stop work. To dismiss is a person's decision, and not advice.
_ACTING = re.compile(
    r"tocsin (?:job (?:repair|backfill|trigger|reconcile)"
    r"|run (?:retry|cancel|reschedule))"
    r"(?: (?:[\w.-]+/[\w./@~-]*|--?[\w-]+|\d[\w:.+-]*|'[^'\n]*'|[\w.]+[=<>]\S+))+"
)

# The simulation replaces the clocks of the modules that are loaded when it starts.
for _name in "doctor", "run", *(f"job.{each.name}" for each in pkgutil.iter_modules(job.__path__)):
    importlib.import_module(f"tocsin.cli.{_name}")


def commands_in(text):
    """A command that names no job or run is only mentioned, and cannot be pasted."""
    return [command.rstrip(".:") for command in _ACTING.findall(text) if "/" in command]


class Terminal:
    """Keeps each command that a team has been advised to run, with where it first read it."""

    def __init__(self, sim, team, token):
        self.advice = {}
        self.output = ""  # of the last command
        self._sim = sim
        self._team = team
        self.client = Client(sim.endpoint.pool(token), timeout=60)
        self.client._portal = _Portal(sim)

    def read(self, text, source):
        for command in commands_in(text):
            self.advice.setdefault(command, source)

    def forget_gaps(self):
        """Advice about a gap holds only "if no other job has done that work". A deploy ends it."""
        self.advice = {key: source for key, source in self.advice.items() if "--gap" not in key}

    def run(self, line, stdin=None, *, codes=(0,)):
        """Returns the exit code, which must be one of `codes`."""
        sim = self._sim
        sim.note(f"{self._team}$ {line}")
        words = shlex.split(line.removeprefix("tocsin "))
        if words[:2] == ["job", "repair"]:
            sim.model.repair_requested(self._team)
        settings = Settings(open_client=lambda _: self.client)
        with self._virtual_clock():
            result = CliRunner().invoke(cli, words, stdin, obj=settings, catch_exceptions=False)
        for printed in result.output.splitlines():
            sim.note(f"    {printed}")
        self.output = result.output
        self.read(result.output, line)
        if result.exit_code not in codes:
            sim.fail(f"`{line}` exits with {result.exit_code}: {result.output}")
            sim.run_for(0)
        return result.exit_code

    @contextlib.contextmanager
    def _virtual_clock(self):
        sim, stdout, polls = self._sim, sys.stdout, iter(range(POLLS_MAX))

        def sleep(seconds):
            if seconds < 0.1:
                return  # A node in this process only lets its other threads run.
            if next(polls, None) is None:
                raise KeyboardInterrupt
            with contextlib.redirect_stdout(stdout):
                sim.pass_time(60_000)

        self.client._portal.stdout = stdout
        with mock.patch.object(sys.modules["tocsin.cli.job._repair_undone"].time, "sleep", sleep):
            yield


@contextlib.contextmanager
def stand_ins(sim):
    """Gives the commands the simulation's date, and keeps them on its thread."""

    class LikeDatetime(type):
        def __instancecheck__(cls, instance):
            return isinstance(instance, datetime)

        def __getattr__(cls, name):
            return getattr(datetime, name)

        def __call__(cls, *args, **kwargs):
            return datetime(*args, **kwargs)  # noqa: DTZ001 -- the caller's arguments

    class Dates(metaclass=LikeDatetime):
        @staticmethod
        def now(zone=None):
            return sim.now().astimezone(zone)

    with contextlib.ExitStack() as stack:
        one_thread = contextlib.nullcontext(SimpleNamespace(map=map))
        stack.enter_context(
            mock.patch.object(batches, "ThreadPoolExecutor", return_value=one_thread)
        )
        for name, module in list(sys.modules.items()):
            if name.startswith("tocsin.cli") and vars(module).get("datetime") is datetime:
                stack.enter_context(mock.patch.object(module, "datetime", Dates))
        yield


class _Portal(Portal):
    """Runs the simulation until a call has ended, instead of waiting for a thread."""

    def __init__(self, sim):
        super().__init__(None)
        self.stdout = sys.stdout  # for the trace, which must stay out of a command's output
        self._sim = sim

    def run(self, work):
        with contextlib.redirect_stdout(self.stdout):
            return self._sim.complete(work)

    wait = run
