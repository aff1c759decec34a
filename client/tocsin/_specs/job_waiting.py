"""Checks an application's new code against the runs that already wait for it."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import chain, islice
from typing import TYPE_CHECKING

from tocsin._signature import Parameters
from tocsin._specs.job_code import Declaration
from tocsin._specs.job_undo import is_stopped
from tocsin.errors import NotFound
from tocsin.types import Job, Run

if TYPE_CHECKING:
    from tocsin.client import Client

RUNS_MAX = 1_000  # checked for each job; reading the arguments of a run takes one call
NAMES_MAX = 5  # in one warning


class WaitingRuns:
    """Names the runs that the new code cannot take, and how to save them.

    Args:
        handlers: The names of all the handlers that the new code has.
    """

    def __init__(
        self, client: Client, declarations: Sequence[Declaration], handlers: Collection[str]
    ) -> None:
        self._client, self._handlers = client, handlers
        self._is_stopped = cache(partial(is_stopped, client))
        self._declared = {each.document.name: each.document.job for each in declarations}
        self._functions = {each.document.job.handler: each.parameters for each in declarations}

    def warnings(self, job: str, *, check_handlers: bool) -> Iterator[str]:
        listed = (self._client.list_runs(job, f"state={s}") for s in ("PENDING", "RETRY_WAIT"))
        runs = list(islice(chain.from_iterable(listed), RUNS_MAX + 1))
        if len(runs) > RUNS_MAX:
            yield f"{job}: only {RUNS_MAX} of its waiting runs were checked against the new code"
        problems: dict[str, list[str]] = {}
        for run in runs[:RUNS_MAX]:
            if run.handler in self._functions:
                problem = self._wrong_arguments(run)
            elif check_handlers and run.handler not in self._handlers:
                problem = self._missing_handler(run)
            else:
                continue
            if problem:
                problems.setdefault(problem, []).append(run.name.rpartition("/")[2])
        for problem, names in islice(problems.items(), NAMES_MAX):
            shown = ", ".join(names[:NAMES_MAX]) + ", ..." * (len(names) > NAMES_MAX)
            count = "1 waiting run" if len(names) == 1 else f"{len(names)} waiting runs"
            yield f"{job}: the new code cannot take {count} ({shown}): {problem}"
        if others := sum(map(len, list(problems.values())[NAMES_MAX:])):
            yield f"{job}: the new code cannot take {others} more waiting runs, for other reasons"

    def _missing_handler(self, run: Run) -> str:
        problem = f"it has no handler {run.handler}; "
        if run.job in self._declared:
            return problem + f'declare the job with handler="{run.handler}", or use --move-runs'
        if self._is_stopped(run.job.partition("/")[0], run.queue):
            return ""  # A rollback holds and lists them.
        return problem + "they run while an old worker has it, and are otherwise listed as undone"

    def _wrong_arguments(self, run: Run) -> str:
        try:
            run = self._client.get_run(run.name)  # a list has no payloads
        except NotFound:
            return ""
        function = self._functions[run.handler]
        if not (problem := _misfit(function, run.payload, run.params)):
            return ""
        advice = "change the function so that it accepts them, with a default or the old field"
        job = self._declared.get(run.job)
        if job is not None and not run.attempts and _fits_with_args(function, run, job):
            advice += (
                ", or add the job's args to each, which keeps its time: "
                f"tocsin job move-runs {run.job} --current"
            )
        return f"{problem}; {advice}"


def _misfit(function: Parameters, payload: bytes, params: Mapping[str, object]) -> str:
    try:
        function.check(payload, dict.fromkeys(params), complete=True)
        function.check_keys(payload)
    except (TypeError, ValueError) as error:
        return str(error)
    return ""


def _fits_with_args(function: Parameters, run: Run, job: Job) -> bool:
    try:
        merged = json.loads(job.payload or b"{}") | json.loads(run.payload or b"{}")
    except (TypeError, ValueError):
        return False
    known = (
        each.name for each in job.params if each.default is not None or each.name in run.params
    )
    return not _misfit(function, json.dumps(merged).encode(), dict.fromkeys(known))
