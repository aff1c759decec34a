"""Plays one seed: actions and faults for some seconds, then calm until all checks are satisfied."""

import contextlib
import functools
import itertools
import logging
import random
from datetime import UTC, datetime
from unittest import mock

from tests.raft_sim.loop import World
from tests.scheduler_sim import actions, workers
from tests.scheduler_sim.checks import CHECKS, SELF_CHECK_PAUSE
from tests.scheduler_sim.faults import FAULTS
from tests.scheduler_sim.history import History
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.nodes import SchedulerSimCluster
from tests.scheduler_sim.process import Host, Loop, isolated
from tocsin.client import AsyncClient
from tocsin.errors import AlreadyExists, Conflict, FailedPrecondition, NotFound
from tocsin_node.embedded import cluster as embedded
from tocsin_node.leader import self_check
from tocsin_node.schedule import use_packaged_zones

STEPS = 10  # instants at which actions or a fault begin
RECOVER_WITHIN = 60.0
TICK = 0.5
# Concurrent actions cause these. Any other error of a request is a violation.
REFUSALS = (AlreadyExists, Conflict, FailedPrecondition, NotFound)

_config = functools.cache(lambda: embedded._config(3))


class Violation(AssertionError):
    trace = ()  # times, each with what happened then


def play(seed, *, checks=CHECKS, script=None, verbose=False):
    """Returns the finished simulation, or raises Violation.

    Args:
        script: takes the place of the random steps; it gets the simulation when workers are ready.
        verbose: print the trace, with the log lines of nodes and workers.
    """
    with mock.patch.object(self_check, "PAUSE_S", SELF_CHECK_PAUSE):
        return Simulation(seed, checks, verbose).play(script)


class Simulation:
    package = "tests.scheduler_sim"  # replays a seed
    history_type = History
    expected_errors = ("alarm:",)  # in the log; `NoAlarm` judges these

    def __init__(self, seed, checks, verbose):
        self.seed = seed
        self.verbose = verbose
        self.rng = random.Random(seed)
        self.world = World()
        self.number = itertools.count(1).__next__
        self.trace = []
        self.loops, self.workers, self.connections = [], [], {}
        self.config = _config()
        self.history = self.history_type(self)
        self.faulty = True
        self.behaviours = [workers.succeed]
        self.returned_early = set()  # the run and token of each handler that left work undone
        self._checks = [check(self) for check in checks]
        self._actions = []
        self._calm_time = 0.0  # when the last fault ends
        self._failure = None
        self._closed = False

    # For actions, faults and scripts

    def now(self):
        return datetime.fromtimestamp(Host(self.world).wall_ms() / 1_000, UTC)

    def duration(self):
        """Seconds, often close to the protocol's timeouts."""
        return self.rng.uniform(*self.rng.choice(((0, 0.1), (0, 1.5), (1.5, 3.5), (0, 5))))

    def lasting(self, seconds=None):
        """The duration of a fault that begins now. Recovery is measured from its end."""
        seconds = self.duration() if seconds is None else seconds
        self._calm_time = max(self._calm_time, self.world.now + seconds)
        return seconds

    def behaviour_for(self, context):
        """What the handler does in this attempt."""
        return self.rng.choice(self.behaviours) if self.faulty else workers.succeed

    def opened_stream(self, connection):
        """Lets a subclass keep track of streams."""

    def later(self, seconds, callback, *args):
        self.world.after(self.lasting(seconds), lambda: self._closed or callback(*args))

    def act(self, action, job):
        async def request():
            with contextlib.suppress(*REFUSALS):
                await action(self, job)

        self.note(f"{action.__name__} {job}")
        self._actions.append(self.endpoint.loop.spawn(request()))
        return self._actions[-1]

    def inject(self, fault):
        self.note(f"fault: {fault.__name__}")
        fault(self)

    def run_for(self, seconds):
        self.run_until(lambda: False, seconds)

    def run_until(self, condition, seconds=RECOVER_WITHIN):
        end, step = [], self.world.step
        self.world.after(seconds, end.append, True)
        while not (end or self._failure or condition()):
            step()
        if self._failure:
            raise self._failure
        return condition()

    def note(self, text):
        if not self._closed:
            self.trace.append((self.world.now, text))
            if self.verbose:
                print(f"{self.world.now:8.3f} {text}")

    def check(self, hook, *args):
        for check in self._checks:
            try:
                getattr(check, hook)(*args)
            except Exception as error:
                self.fail(f"{type(check).__name__}: {error}", error)

    def crashed(self, error):
        self.fail(f"unexpected {error!r}", error)

    def fail(self, message, cause=None):
        """Keeps the first failure. Raising it here would let the product catch it."""
        if self._failure is None:
            self._failure = Violation(
                f"seed {self.seed} at {self.world.now:.3f} s: {message}\n"
                f"replay: python -m {self.package} --replay {self.seed}"
            )
            self._failure.__cause__, self._failure.trace = cause, self.trace

    # Phases

    def play(self, script=None):
        use_packaged_zones()
        with isolated(self.world, self.seed), _logging_to(self):
            try:
                self.start()
                (script or type(self).random_steps)(self)
                self.recover()
            finally:
                self.close()
        return self

    def start(self):
        self.cluster = SchedulerSimCluster(self)
        self.endpoint = Endpoint(self, Loop(self))
        self.client = AsyncClient(self.endpoint.pool(), timeout=RECOVER_WITHIN)
        for queue in workers.QUEUES:
            workers.WorkerProcess(self, (queue,))
        if self.rng.random() < 0.3:
            workers.WorkerProcess(self, workers.QUEUES)
        self._tick()
        self.run_until(lambda: len(self.cluster.leader.group.dispatcher.workers()) >= 2)

    def draw_faults(self):
        """Each seed uses only a few kinds of fault, since one kind often repairs another."""
        return self.rng.sample(FAULTS, self.rng.randint(1, 4))

    def random_steps(self):
        rng = self.rng
        faults = self.draw_faults()
        self.behaviours += [*workers.HARMLESS, *rng.sample(workers.HARMFUL, rng.randint(0, 2))]
        for job in actions.JOBS:
            self.act(actions.edit, job)
        self.run_until(self._actions_done)
        for _ in range(STEPS):
            job = rng.choice(actions.JOBS)
            for action in rng.choices(actions.ACTIONS, k=rng.randint(1, 4)):
                self.act(action, job if rng.random() < 0.8 else rng.choice(actions.JOBS))
            if rng.random() < 0.5:
                self.run_for(rng.choice((0, 0, 0.01, 0.1)) * rng.random())
                self.inject(rng.choice(faults))
            # Some steps meet the jobs that fire on the next second.
            to_second = max(0, 1 - self.world.now % 1 - rng.random() * 0.02)
            self.run_for(rng.choice((rng.random() * 0.05, rng.random(), to_second)))

    @property
    def recovers_within(self):
        return RECOVER_WITHIN

    def recover(self):
        self.faulty = False
        if not self.run_until(lambda: self.world.now >= self._calm_time and self._actions_done()):
            self.fail("a request was never answered")
        self.note("healed")
        self.check("healed")
        deadline = self.world.now + self.recovers_within
        while awaited := self._awaited():
            if self.world.now > deadline:
                self.fail(f"{self.recovers_within:g} s after the last fault, {'; '.join(awaited)}")
            self._end_holds()
            self.run_for(0.1)
        self.run_for(0)

    def _end_holds(self):
        """Resumes the jobs that a brake holds or that were created paused, as an operator would."""
        if self._actions_done():
            for pause in list(self.history.state.pauses.values()):
                if not pause.until_ms:
                    self.act(actions.resume_job, pause.job)
            for job in list(self.history.state.misfits):
                self.act(actions.cancel_misfits, job)

    def close(self):
        """Unwinds all tasks, so that none is left to the garbage collector."""
        self._closed, self._checks = True, []
        for _ in range(100):
            if not sum(loop.cancel_tasks() for loop in self.loops):
                return
            self.world.run_for(0.05)
        raise AssertionError(f"seed {self.seed}: tasks do not end when cancelled")

    def _awaited(self):
        checks = self._checks
        return [f"{type(check).__name__}: {each}" for check in checks for each in check.awaited()]

    def _actions_done(self):
        while self._actions and self._actions[-1].done():
            self._actions.pop()
        return not self._actions

    def _tick(self):
        self.check("tick")
        self.world.after(TICK, self._tick)


@contextlib.contextmanager
def _logging_to(sim):
    """An error in the log is a violation: loops log their bugs and carry on."""

    class Handler(logging.Handler):
        def emit(self, record):
            if sim.verbose:
                print(f"{sim.world.now:8.3f}     {record.name}: {record.getMessage()}")
            is_expected = str(record.msg).startswith(sim.expected_errors)
            if record.levelno >= logging.ERROR and not is_expected:
                sim.fail(f"logged: {record.getMessage()}", record.exc_info and record.exc_info[1])

    handler = Handler()
    with contextlib.ExitStack() as stack:
        for logger in map(logging.getLogger, ("tocsin", "tocsin_node")):
            stack.callback(logger.setLevel, logger.level)
            stack.callback(logger.removeHandler, handler)
            logger.setLevel(logging.INFO if sim.verbose else logging.ERROR)
            logger.addHandler(handler)
        yield
