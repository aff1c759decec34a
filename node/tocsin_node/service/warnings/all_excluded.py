"""Finds the jobs that never fire, because their calendars exclude all of their times."""

from collections.abc import AsyncIterator, Iterable

from tocsin.diagnostics import Advice
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service._exclusions import is_stopped
from tocsin_node.service.warnings.risk import Risk

KIND = "all_excluded"


async def find(
    state: State, batches: Iterable[list[str]], pace: TimeSlice
) -> AsyncIterator[tuple[str, str]]:
    if not state.calendars:
        return
    for batch in batches:
        for job in filter(None, map(state.job, batch)):
            if not job.template.exclusions or job.name in state.alerts.unplannable:
                continue
            if is_stopped(state, job):
                yield job.name, ""
            await pace.pause_if_expired()
        await pace.pause_if_expired()


def risk(namespace: str, _: str) -> Risk:
    where = f" in {namespace}" if namespace else ""
    message = (
        f"jobs{where} do not run on their schedules, because calendars exclude all their times"
    )
    fix = "change the calendar or the schedule, or set on_excluded: next; see: tocsin job show JOB"
    return Risk(KIND, namespace, message, Advice(fix))
