"""Plans when each old job must be stopped, and prints the steps of the handover."""

import shlex
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path

from tocsin._imports import plan, scripts
from tocsin._imports.plan import Plan, Step
from tocsin._specs.times import shown_instant
from tocsin.cli import _bridge, _output
from tocsin.cli._files import file_errors
from tocsin.cli._needs_node import has_node
from tocsin.cli.importing._report import DETAILED_MAX, Result
from tocsin.schedule import Cron, Every

# A step starts at least this long before its deadline, if the job's times are far enough apart.
_TIME_TO_STOP = timedelta(seconds=30)
_SECOND = timedelta(seconds=1)
_MINUTE = timedelta(minutes=1)


@file_errors()
def files(
    source: str, results: Sequence[Result], folder: Path, start: datetime | None, functions: str
) -> dict[str, str]:
    """The plan and its scripts. They include earlier imports whose job files are still there."""
    now = datetime.now(UTC).replace(microsecond=0)
    steps = [_step(result, start, now) for result in results if result.is_timed]
    if (folder / plan.FILE).exists():
        replaced = {result.path for result in results}
        for step in plan.read_plan(folder).steps:
            path = results[0].path.with_name(f"{step.job.rpartition('/')[2]}.yaml")
            if path not in replaced and path.exists():
                steps.append(step)
    return {
        plan.FILE: Plan(source, steps).text(),
        scripts.STOP_FILE: scripts.stop_script(steps, functions),
        scripts.BACK_FILE: scripts.back_script(steps, functions),
    }


def _step(result: Result, start: datetime | None, now: datetime) -> Step:
    old = result.imported.old
    step = Step(job=result.name, stop=result.imported.stop, old=old, paused=result.paused)
    if start is None or result.paused:
        return step
    step = replace(step, start_time=plan.first_start(result.schedules))
    crons = [each for each in result.schedules if isinstance(each, Cron)]
    periods = [each.interval for each in result.schedules if isinstance(each, Every)]
    if not crons and not periods:  # It runs once, and only one of the schedulers may start it.
        return replace(step, deadline=result.fires[0].time if result.fires else start)
    if result.fires:
        deadline = result.fires[0].time
        unbounded = (replace(c, start_time=None) if c.start_time == start else c for c in crons)
        last = _last_time(tuple(unbounded), now, start) if crons else None
    elif has_node():
        return step  # Its schedules end before the handover.
    else:  # Without the times, assume that it runs every minute.
        last = (start - _SECOND).replace(second=0)
        deadline = start if periods else last + _MINUTE
    waits = []
    if last:
        waits.append(min(last + old.delay, deadline - min((deadline - last) / 2, _TIME_TO_STOP)))
    if periods:  # The old scheduler's times are unknown, so it runs for as long as possible.
        waits.append(start - min(min(periods) / 2, _TIME_TO_STOP))
    last = last if result.fires else None
    return replace(step, last_time=last, stop_time=max(waits, default=None), deadline=deadline)


@lru_cache(maxsize=1024)
def _last_time(crons: tuple[Cron, ...], after: datetime, before: datetime) -> datetime | None:
    """The last nominal time between two instants. A preview only looks ahead, so this bisects."""
    last, low, high, middle = None, after, before, after
    while True:
        fires = _bridge.preview_offline(crons, middle, 1).fires
        if fires and fires[0].time < before:
            last = low = fires[0].time
        else:
            high = middle
        if high - low <= _SECOND:
            return last
        middle = low + (high - low) // _SECOND // 2 * _SECOND


def print_steps(
    source: str, results: Sequence[Result], folder: Path, start: datetime | None
) -> None:
    out = results[0].path.parent
    apply = f"tocsin job apply -f {shlex.quote(str(out))}"
    stop = f"sh {shlex.quote(str(folder / scripts.STOP_FILE))}"
    _output.note("To hand over, review the files and start the workers. Then:")
    if start is None:
        _output.note(f"1. Stop the jobs in {source}: {stop}")
    else:
        _output.note(f"1. Before {shown_instant(start)}, run: {apply}")
        _output.note(f"2. Then run this, which stops each job in {source} in time: {stop}")
    if len(results) <= DETAILED_MAX:
        _print_stop_steps(results, start)
    if start is None:
        hint = "; --start avoids that gap" * any(each.schedules for each in results)
        _output.note(f"2. Run: {apply} (no times run between these steps{hint})")
    is_alone = len(list(folder.parent.iterdir())) == 1
    _output.note(f"3. Confirm: tocsin import check {shlex.quote(str(out if is_alone else folder))}")
    _output.note(f"To go back: sh {shlex.quote(str(folder / scripts.BACK_FILE))}")


def _print_stop_steps(results: Sequence[Result], start: datetime | None) -> None:
    active = [each for each in results if each.is_timed and not each.paused]
    if start and all(each.fires for each in active):
        active.sort(key=lambda each: each.fires[0].time)
    for each in active:
        first = f"  # before {shown_instant(each.fires[0].time)}" if start and each.fires else ""
        _output.note(f"     {each.imported.stop}{first}")
