"""Finds the stuck and held keys of an `in_order` job, so that a known one hides no other.

A job has one incident for its slow runs, which names the first. The keys that got stuck in the same
hour form one further problem, so a job causes at most one such event for each hour.

After an outage, the keys recover one by one as their backoffs end. The first slow success lengthens
the time that the job's runs may take. That would end the incident, and a key that is still in its
backoff would soon begin a second one. So the incident lasts until each such key has been retried.
"""

from collections.abc import Iterator
from itertools import chain, islice

from tocsin.diagnostics import Advice
from tocsin_node.core.allowances import FLOOR_MS
from tocsin_node.core.model import Job, Overlap, Run
from tocsin_node.core.rules.events import audience
from tocsin_node.core.rules.policies import order
from tocsin_node.core.store.baselines import assigned_ms, last_failure_ms
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked.clocks import Expiry, JobClocks
from tocsin_node.leader.blocked.kinds import EXAMPLES, KEY_HELD, RUNS_MAX, Stall
from tocsin_node.leader.blocked.progress import Progress

PERIOD_MS = 3_600_000
# A group is reported once it has lasted this long while other keys succeed. By then it has all its
# keys, and those that an outage had stopped have been retried.
LASTS_MS = PERIOD_MS
OPEN_MAX = 10  # groups of one job that a subscription knows of at once; more wait for room


def key_of(run: Run) -> str:
    """The key of the problem that a started run is stuck; see findings.py."""
    return f"keys {run.job} {(assigned_ms(run) or 0) // PERIOD_MS}"


def groups(clocks: JobClocks) -> dict[str, list[Expiry]]:
    """The slow runs that have started, by the key of their problem, oldest first."""
    found: dict[str, list[Expiry]] = {}
    for expiry in clocks.slow():
        if expiry.run is not None and assigned_ms(expiry.run) is not None:
            found.setdefault(key_of(expiry.run), []).append(expiry)
    return found


def awaits_retry(state: State, job: Job, found_ms: int, now_ms: int) -> bool:
    """Whether a key that was stuck when the job was last found blocked awaits its retry."""
    own = state.run_indexes.get(job.name)
    if own is None or job.template.overlap is not Overlap.IN_ORDER:
        return False
    stuck = [
        run
        for run in map(state.runs.__getitem__, islice(own.active, RUNS_MAX))
        if 0 < last_failure_ms(run) <= found_ms
        and (assigned_ms(run) or found_ms) + FLOOR_MS <= found_ms
    ]
    return bool(stuck and Progress(state, now_ms).waited_for(job, stuck))


def held(state: State, job: Job, now_ms: int) -> Iterator[Stall]:
    """Yields a stall for each of the first failed runs that the job's due runs wait for."""
    own = state.run_indexes.get(job.name)
    if own is None or not state.lines.holders:
        return
    names = chain(islice(own.pending, RUNS_MAX), islice(reversed(own.pending), RUNS_MAX))
    by_holder: dict[str, list[Run]] = {}
    for run in map(state.runs.__getitem__, dict.fromkeys(names)):
        holder = order.holder(state, run) if run.due_time_ms <= now_ms else None
        if holder is not None and not audience.is_private(state, holder):
            by_holder.setdefault(holder.name, []).append(run)
    for name, runs in islice(by_holder.items(), OPEN_MAX):
        subject = state.runs[name].job
        yield Stall(
            KEY_HELD,
            subject,
            f"run {name} has failed, and holds its concurrency key",
            len(runs),
            tuple(run.name for run in runs[:EXAMPLES]),
            min(run.due_time_ms for run in runs),
            fix=Advice(command=f"tocsin job repair {subject} --run {name}"),
            blocked_by=name,
            fixes_subject=True,
        )
