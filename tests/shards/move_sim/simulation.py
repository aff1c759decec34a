"""Plays one seed: several moves under faults, then calm until everything has ended."""

import asyncio
import contextlib
import logging
import random
from collections import Counter
from unittest import mock

from tests.shards.move_sim.checks import Checks
from tests.shards.move_sim.cluster import SHARDS, Group, Network
from tests.shards.move_sim.faults import FAULTS, NETWORK_FAULTS
from tests.shards.move_sim.workload import Workload
from tocsin_node.core import command as c
from tocsin_node.core.movement import MoveState
from tocsin_node.core.transfer import exporting, installing, purging
from tocsin_node.embedded.loop import SteppedLoop
from tocsin_node.shards.moving import driver

MOVES = 4
END_WITHIN_S = 150  # after the last fault
# So that a few jobs need several pieces and steps, and a slow run exhausts the driver's patience.
SCALED = (
    (exporting, "PIECE_BYTES", 700),
    (exporting, "UNIT_ROWS", 4),
    (installing, "STEP_ROWS", 8),
    (purging, "STEP_RECORDS", 8),
    (driver, "PATIENCE_MS", 5_000),
)


class Violation(AssertionError):
    pass


def play(seed, *, script=None, verbose=False):
    """Returns the finished simulation, or raises Violation.

    Args:
        script: a coroutine function that replaces the random moves and faults.
    """
    sim = Simulation(seed, verbose)
    with contextlib.ExitStack() as stack:
        for module, name, value in SCALED:
            stack.enter_context(mock.patch.object(module, name, value))
        log = logging.getLogger("tocsin_node")
        stack.enter_context(mock.patch.object(log, "handlers", [_Errors(sim)]))
        stack.enter_context(mock.patch.object(log, "propagate", False))
        try:
            sim.run(script or Simulation.random_moves)
        except Exception as error:
            replay = f"python -m tests.shards.move_sim --replay {seed}"
            raise Violation(f"seed {seed}: {error!r}; replay it with: {replay}") from error
    return sim


class Simulation:
    """`hits` counts the faults by step and kind."""

    def __init__(self, seed, verbose):
        self.rng = random.Random(seed)
        self.verbose = verbose
        self.loop = SteppedLoop(lambda timeout: timeout)
        self.loop.set_exception_handler(self._on_exception)
        self.is_faulty = True
        self.fault_share = 0.0  # of the steps
        self.slow_share = 0.0  # of the runs
        self.on_step = lambda step: None
        self.hits = Counter()
        self.checks, self.workload, self.network = Checks(self), Workload(self), Network(self)
        self.groups = [Group(self, shard) for shard in SHARDS]
        self._calm_time = 0.0
        self._failure = None
        self._main = None

    def run(self, script):
        self._main = self.loop.create_task(self._history(script))
        try:
            self.loop.run_until_complete(self._main)
        except asyncio.CancelledError:
            raise self._failure from None
        finally:
            self.later = lambda *ignored: None
            while tasks := asyncio.all_tasks(self.loop):
                for task in tasks:
                    task.cancel()
                self.loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
            self.loop.close()

    def fail(self, error):
        self._failure = self._failure or error
        self._main.cancel()

    def _on_exception(self, loop, context):
        self.fail(context.get("exception") or AssertionError(context["message"]))

    async def _history(self, script):
        for group in self.groups:
            group.elect()
        self.workload.start()
        await script(self)
        self.is_faulty = False
        while self.loop.now < self._calm_time:
            await asyncio.sleep(self._calm_time - self.loop.now + 0.1)
        await self.until(self.checks.moves_have_ended, "every move ends")
        since_ms = min(group.now_ms() for group in self.groups)
        await self.until(lambda: self.checks.jobs_have_fired(since_ms), "every job fires again")
        self.workload.is_firing = False
        await self.until(self.checks.runs_have_ended, "every run ends")
        self.checks.at_end()

    async def random_moves(self):
        self.fault_share = self.rng.choice((0.05, 0.1, 0.2))
        self.slow_share = self.rng.choice((0, 0, 0.05, 0.2))
        await asyncio.sleep(self.rng.uniform(0.5, 8))
        for _ in range(MOVES):
            self.workload.move(force=self.rng.random() < 0.3)
            await asyncio.sleep(self.rng.choice((0.1, 1, 4)))
            for _ in range(120):
                if self.groups[0].state.moves.unfinished() is None:
                    break
                await asyncio.sleep(0.5)

    async def until(self, condition, what):
        deadline = self.loop.now + END_WITHIN_S
        while not condition():
            assert self.loop.now < deadline, f"{what}: not within {END_WITHIN_S} s"
            await asyncio.sleep(0.5)

    def outcomes(self):
        return Counter(_outcome(move) for move in self.groups[0].state.moves.history.values())

    # For the cluster, the workload and the faults

    def later(self, seconds, callback, *args):
        self.loop.call_later(seconds, callback, *args)

    def spawn(self, work):
        self.loop.create_task(work)

    def duration(self):
        """Seconds, sometimes beyond the timeout of a move."""
        return self.rng.uniform(*self.rng.choice(((0, 0.5), (0, 3), (0, 3), (3, 12), (25, 40))))

    def lasting(self, seconds):
        """Notes a fault that lasts from now. The history continues until all have ended."""
        self._calm_time = max(self._calm_time, self.loop.now + seconds)
        return seconds

    def at_step(self, command, sender, receiver):
        step = step_name(command)
        self.on_step(step)
        if self.is_faulty and self.rng.random() < self.fault_share:
            faults = [f for f in FAULTS if sender != receiver or f not in NETWORK_FAULTS]
            fault = self.rng.choice(faults)
            self.hits[step, fault.__name__] += 1
            self.note(f"fault: {fault.__name__} at {step}")
            fault(self, sender, receiver)

    def trace(self, group, command, result):
        if self.verbose:
            answer = getattr(result, "message", "applied")
            self.note(f"shard {group.id} #{group.state.index} {str(command)[:110]}: {answer}")

    def note(self, text):
        if self.verbose:
            print(f"{self.loop.now:8.3f} {text}")


def step_name(command):
    if isinstance(command, c.AdvanceDeparture):
        return f"source: {command.step}"
    return "source: force" if isinstance(command, c.Complete) else type(command).__name__


def _outcome(move):
    if move.state is not MoveState.FAILED:
        return str(move.state)
    known = "no progress", "tries", "tied"
    return f"failed ({next((word for word in known if word in move.message), move.message)})"


class _Errors(logging.Handler):
    """An error in the log of a loop is a violation."""

    def __init__(self, sim):
        super().__init__()
        self._sim = sim

    def emit(self, record):
        self._sim.note(record.getMessage())
        if record.levelno >= logging.ERROR:
            self._sim.fail(record.exc_info[1] if record.exc_info else AssertionError(record.msg))
