"""Bounds the waiting runs of a job that needs every time, without merging any times.

When a time is due and the job has no room for another run, the leader fires nothing, and stores a
plan without a due time. The job then has a *backlog*: the times after its mark. That takes no
memory, however many they are. The leader fires them in order as room appears, and none counts as a
misfire. The backlog ends when the job's next time is in the future. See planning/backlog.py.
"""

from tocsin_node.core import schemas
from tocsin_node.core.model import Job, Overlap
from tocsin_node.core.store.state import State


def keeps_times(state: State, job: Job) -> bool:
    """Whether no waiting run of a job may cover a further time."""
    spec = job.template
    return (
        spec.overlap is not Overlap.QUEUE_ONE
        and state.schema >= schemas.KEEPS_EVERY_TIME
        and spec.needs_every_time
    )
