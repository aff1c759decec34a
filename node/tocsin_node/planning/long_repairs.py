"""Plans the next times of a repair that has more than its record can list at once.

The times come from the list of undone work, so those that were dismissed or done meanwhile do not
run. Generators yield between small steps, and the state may change during each pause.
"""

from collections.abc import Iterator
from itertools import groupby

from tocsin_node.core.command import ContinueRepair, CountedTimes
from tocsin_node.core.model import Job
from tocsin_node.core.rerun import RestOfRepair
from tocsin_node.core.rules.by_request.finishing import Busy
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import TIMES_MAX, Entry, Kind
from tocsin_node.planning.downstream import RUNS_MAX
from tocsin_node.planning.undone_times import UndoneTimes


def next_times(
    state: State, change: int, job: Job, rest: RestOfRepair
) -> Iterator[ContinueRepair | None]:
    """Yields None where the caller can pause, and then the command that lists the next times."""
    reader, busy = UndoneTimes(state, job), Busy(state, job)
    times: list[int] = []
    exact: list[CountedTimes] = []
    for entry in undone.entries(state, job.name):
        if not includes(rest, entry):
            continue
        found = yield from reader.of(entry)
        wanted = []
        for time_ms in found.times:
            if rest.after_ms < time_ms <= rest.to_ms and not busy.has(time_ms):
                wanted.append(time_ms)
            yield None
        del wanted[RUNS_MAX - len(times) :]
        times += wanted
        if not entry.is_exact:
            exact += counted(found.all_times, set(wanted))
        if len(times) == RUNS_MAX:
            break
    until_ms = max(times, default=rest.to_ms)
    times += (time_ms for time_ms in rest.times if rest.after_ms < time_ms <= until_ms)
    listed = tuple(sorted(set(times)))
    yield ContinueRepair(change, job.name, rest.after_ms, until_ms, listed, tuple(exact))


def of_job(state: State, job: Job) -> list[RestOfRepair]:
    """What the active repairs of a job have yet to plan."""
    active = filter(None, map(state.reruns.get, state.wide_active))
    own = (rerun for rerun in active if rerun.jobs[0].job == job.name)
    return [rerun.rest for rerun in own if rerun.rest is not None]


def includes(rest: RestOfRepair, entry: Entry) -> bool:
    period = entry.period
    if period is None or not takes_kind(rest, entry):
        return False
    return rest.after_ms < period.to_ms and period.from_ms <= rest.to_ms


def takes_kind(rest: RestOfRepair, entry: Entry) -> bool:
    if entry.kind is Kind.GAP:
        return rest.with_gaps
    return entry.kind is Kind.SKIPPED and not entry.run


def counted(all_times: list[int], started: set[int]) -> Iterator[CountedTimes]:
    """Groups the started times of an entry into consecutive ones, each with its neighbours."""
    padded = [0, *all_times, 0]
    for is_started, group in groupby(range(1, len(padded) - 1), lambda at: padded[at] in started):
        places = list(group) if is_started else []
        for start in range(0, len(places), TIMES_MAX):
            some = places[start : start + TIMES_MAX]
            times = tuple(padded[at] for at in some)
            yield CountedTimes(times, padded[some[0] - 1], padded[some[-1] + 1])
