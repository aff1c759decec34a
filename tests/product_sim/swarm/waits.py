"""An application triggers in a loop, which uses the stream, and waits for the results.

Each wait names its runs. While its watch sends heartbeats, it does not poll. So if the node missed
a change, the wait would time out although its runs had ended.
"""

import asyncio
import random

from tests.product_sim.actions.runs import trigger
from tocsin.errors import NotFound, WaitTimeout

HEARD_WITHIN = 0.5  # seconds from a run's end, without a fault


def in_some_seeds(seed):
    """The actions to add to a seed."""
    rng = random.Random(f"waits {seed}")
    return [trigger_and_wait] * rng.choice((1, 2)) if rng.random() < 0.3 else []


async def trigger_and_wait(sim, job):
    rng, runs = sim.rng, []
    for _ in range(rng.randint(1, 4)):
        runs.append(await trigger(sim, job, delay=rng.choice((None, None, 0.05, 1))))
        await asyncio.sleep(rng.choice((0, 0, 0.3, 1.5)))
    runs = rng.sample(runs, rng.randint(1, len(runs)))
    timeout = rng.choice((1, 3, 6))
    sim.note(f"a wait for {' '.join(run.name for run in runs)}")
    was_disturbed = sim.may_have_new_leader
    waiting = asyncio.create_task(sim.user_of(job).client.wait_for_runs(runs, timeout))
    await asyncio.wait([waiting], timeout=timeout - HEARD_WITHIN)
    ended = {run.name: _end_of(sim, run.name) for run in runs}
    try:
        found = await waiting
    except WaitTimeout as error:
        if not (was_disturbed or sim.may_have_new_leader):
            for run in error.runs:
                is_kept = ended[run.name] and ended[run.name] == _end_of(sim, run.name)
                assert run.state.is_final or not is_kept, f"a wait missed the end of {run.name}"
    except NotFound:
        pass  # A run was evicted, or hidden by an offboarding.
    else:
        assert [run.name for run in found] == [run.name for run in runs]
        assert all(run.state.is_final for run in found)


def _end_of(sim, name):
    """The index of the entry that ended a run. It is 0 if the run is unfinished or evicted."""
    run = sim.replicas.state_of(name.partition("/")[0]).runs.get(name)
    return run.end_index if run is not None and run.end_time_ms is not None else 0
