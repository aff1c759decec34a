"""Describes the chain of a run: the runs before and after it through `after`.

A chain has succeeded only if every step is known to have. A step that cannot be found, or that is
beyond the limit, makes its outcome unknown.
"""

from collections import deque
from collections.abc import Sequence

from tocsin.v1 import run_pb2
from tocsin_node.core.model import Run, namespace_of
from tocsin_node.service import _convert
from tocsin_node.service.history.runs import ArchivedRuns
from tocsin_node.service.runs.followers import Follower, Followers

STEPS_MAX = 100  # after the run
EARLIER_MAX = 20

_ENDED_BADLY = frozenset({run_pb2.RUN_STATE_FAILED, run_pb2.RUN_STATE_CANCELLED})
_ENDED = _ENDED_BADLY | {run_pb2.RUN_STATE_SUCCEEDED}


async def followers(archive: ArchivedRuns, run: Run) -> list[run_pb2.ChainStep]:
    """The steps that directly follow a run."""
    found = await Followers(archive, namespace_of(run.job)).of(run)
    return [_step(follower, run.name) for follower in found]


async def chain(archive: ArchivedRuns, run: Run) -> run_pb2.Chain:
    later, is_cut = await _later(archive, run)
    own = _step(Follower(run.job, run), run.upstream)
    return run_pb2.Chain(
        state=_state([own, *later], is_cut=is_cut),
        steps=[*await _earlier(archive, run), own, *later],
        truncated=is_cut,
    )


async def _later(archive: ArchivedRuns, run: Run) -> tuple[list[run_pb2.ChainStep], bool]:
    """The steps after a run, nearest first, and whether there are more."""
    finder = Followers(archive, namespace_of(run.job))
    steps: list[run_pb2.ChainStep] = []
    unvisited = deque([run])
    while unvisited:
        upstream = unvisited.popleft()
        for follower in await finder.of(upstream):
            if len(steps) == STEPS_MAX:
                return steps, True
            steps.append(_step(follower, upstream.name))
            if follower.run is not None:
                unvisited.append(follower.run)
    return steps, False


async def _earlier(archive: ArchivedRuns, run: Run) -> list[run_pb2.ChainStep]:
    """The runs that have led to a run, first to last, as far back as they are kept."""
    steps: list[run_pb2.ChainStep] = []
    while namespace_of(run.upstream) == namespace_of(run.job) and len(steps) < EARLIER_MAX:
        upstream = (await archive.get_many([run.upstream])).get(run.upstream)
        if upstream is None or archive.is_earlier(upstream.job, upstream.create_time_ms):
            break
        steps.append(_step(Follower(upstream.job, upstream), upstream.upstream))
        run = upstream
    return steps[::-1]


def _step(follower: Follower, upstream: str) -> run_pb2.ChainStep:
    step = run_pb2.ChainStep(job=follower.job, upstream=upstream, problem=follower.problem)
    if follower.run is not None:
        step.run = follower.run.name
        step.state = _convert.RUN_STATE[follower.run.state]
    elif follower.is_coming:
        step.state = run_pb2.RUN_STATE_PENDING
    return step


def _state(steps: Sequence[run_pb2.ChainStep], *, is_cut: bool) -> run_pb2.ChainState.ValueType:
    known = {step.state for step in steps if step.state}
    if known - _ENDED:
        return run_pb2.CHAIN_STATE_UNFINISHED
    if known & _ENDED_BADLY:
        return run_pb2.CHAIN_STATE_FAILED
    if is_cut or not all(step.state for step in steps):
        return run_pb2.CHAIN_STATE_UNKNOWN
    return run_pb2.CHAIN_STATE_SUCCEEDED
