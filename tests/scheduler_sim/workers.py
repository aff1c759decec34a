"""Real workers, and the handler that they all run."""

import asyncio
import math

from tests.scheduler_sim.history import Start
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Loop
from tocsin.errors import AttemptFailed
from tocsin.worker import Worker
from tocsin.worker._attempts._attempt import Environment

QUEUES = ("red", "blue")
HANDLERS = ("one", "two")


class WorkerProcess:
    """As in a real worker, the session has one loop and the handlers have another."""

    def __init__(self, sim, queues, *, host=None, slots=None, token=""):
        self.id = f"w{sim.number()}"
        self.queues = queues
        self.host = host or "-".join(queues)  # the process that replaces it has the same
        self.dead = False
        self.session = None
        self.session_loop, self.handler_loop = Loop(sim), Loop(sim)
        self.endpoint = Endpoint(sim, self.session_loop, token)
        self._sim = sim
        slots = slots or sim.rng.choice((2, 4, 16))
        self.worker = Worker(queues=queues, slots=slots, worker_id=self.id, host=self.host)
        for name in HANDLERS:
            self.worker.add_handler(name, self._handler(name), raw=True)
        self.handler_loop.call_soon(self._open)
        sim.workers.append(self)

    @property
    def instance_id(self):
        return self.session.home._identity.instance_id

    def freeze_for(self, seconds):
        self.session_loop.freeze_for(seconds)
        self.handler_loop.freeze_for(seconds)

    def kill(self, *, silent):
        """Ends the process, and soon starts another. A silent death resets no connection."""
        if self.dead:
            return
        self.dead = True
        self.freeze_for(math.inf)
        if not silent:
            for connection in self.endpoint.connections():
                connection.reset()
        self._sim.workers.remove(self)
        self._replace()

    def _replace(self):
        self._sim.later(self._sim.rng.uniform(0, 2), WorkerProcess, self._sim, self.queues)

    def _open(self):
        setting = Environment(clock=self.session_loop.time, now=self._sim.now)
        self.session = self.worker._open(self.endpoint.pool, environment=setting)
        self.session_loop.spawn(self._serve())

    async def _serve(self):
        await self.session.run()
        self.kill(silent=False)  # it was drained

    def _handler(self, name):
        async def handle(context, payload):
            sim = self._sim
            start = Start(self, name, payload, context)
            sim.history.started(start)
            behaviour = sim.behaviour_for(context)
            sim.note(f"{self.id} starts {context.run}, token {start.token}: {behaviour.__name__}")
            try:
                await behaviour(sim, self, context)
            except Exception as error:
                start.error = error
                raise
            finally:
                start.ended = True
            return sim.history.returned(start)

        return handle


# What a handler does while faults last.


async def succeed(sim, worker, context):
    pass


async def take_time(sim, worker, context):
    await asyncio.sleep(sim.duration())


async def fail(sim, worker, context):
    raise AttemptFailed("on purpose", retryable=sim.rng.random() < 0.8)


async def save_checkpoint(sim, worker, context):
    await context.save_checkpoint_async(b"%d" % context.fencing_token)
    await sim.rng.choice((succeed, take_time, fail))(sim, worker, context)


async def ignore_cancellation(sim, worker, context):
    """Returns despite a stop, in every second case with work left."""
    try:
        await take_time(sim, worker, context)
    except asyncio.CancelledError:
        await take_time(sim, worker, context)
        if context.fencing_token % 2:
            sim.returned_early.add((context.run, context.fencing_token))
        else:
            context.finished()


async def block_other_handlers(sim, worker, context):
    worker.handler_loop.freeze_for(sim.duration())
    await asyncio.sleep(0)


async def freeze_worker(sim, worker, context):
    """Like C code that holds the interpreter lock from the handler's first instant."""
    worker.freeze_for(sim.duration())
    await asyncio.sleep(0)


async def crash_worker(sim, worker, context):
    worker.kill(silent=sim.rng.random() < 0.5)
    await asyncio.sleep(0)


HARMLESS = (succeed, take_time, fail, save_checkpoint)
HARMFUL = (ignore_cancellation, block_other_handlers, freeze_worker, crash_worker)
