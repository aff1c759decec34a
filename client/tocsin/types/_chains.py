"""Chains: the runs that follow each other through `after`."""

from dataclasses import dataclass

from tocsin.types._enums import ChainState, RunState
from tocsin.types._public import publish


@dataclass(frozen=True, kw_only=True)
class ChainStep:
    """One run of a chain, or a job whose run is missing.

    Attributes:
        job: The job's full name.
        run: The run's full name. Empty if there is a `problem`.
        upstream: The run that it follows, if any.
        state: The run's state. Without a run it is `UNKNOWN`, or `PENDING` if the leader is
            about to create one.
        problem: Why the step has no run.
    """

    job: str
    run: str = ""
    upstream: str = ""
    state: RunState = RunState.UNKNOWN
    problem: str = ""


@dataclass(frozen=True, kw_only=True)
class Chain:
    """The runs of one namespace that have led to a run, and those that follow it.

    Attributes:
        state: The outcome of the run and all its followers together.
        steps: Up to 20 earlier runs, the run itself, and up to 100 steps that follow it, nearest
            first. A job has no step until the run that it follows has ended.
        truncated: More steps follow, so `state` is not `SUCCEEDED`.
    """

    state: ChainState = ChainState.UNKNOWN
    steps: tuple[ChainStep, ...] = ()
    truncated: bool = False


publish(__name__)
