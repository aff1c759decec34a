"""Checks an application's new code against the runs that already wait for it."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, starmap
from typing import Any

from tocsin._advice import counted
from tocsin._deploy.code import Code
from tocsin._deploy.rollbacks import Rollbacks
from tocsin._deploy.undo import is_paused
from tocsin._owner_labels import APP_LABEL, SIGNATURE_LABEL
from tocsin._signature import Parameters
from tocsin._specs.job_diff import stored_job
from tocsin.errors import NotFound
from tocsin.params import Param, ParamType, text_of, typed
from tocsin.types import Job, QueueKind, Run, RunState
lazy from tocsin.client import Client

RUNS_MAX = 1_000  # checked for each job; reading the arguments of a run takes one call
NAMES_MAX = 5  # in one warning

_FIX = "change the function so that it accepts them, with a default or the old field"
_REFUSAL = f"{_FIX}, or pass --force (in Python, force=True) to leave them undone instead"
_CONSEQUENCE = f"they will be listed as undone, with their input; to run them, {_FIX}"
_WAITING = RunState.PENDING, RunState.RETRY_WAIT
_Problems = dict[str, list[Run]]


class WaitingRuns:
    """Names the runs that the new code cannot take, and how to save them."""

    def __init__(self, client: Client, code: Code, rollbacks: Rollbacks) -> None:
        self._client = client
        self._handlers = code.handlers
        self._functions = code.functions
        self._rollbacks = rollbacks

    def of_declared(self, stored: Job, job: Job, *, force: bool) -> tuple[list[str], list[str]]:
        """The errors and the warnings for a declared job. Call it before storing the job.

        Only a deploy that changes what the job takes is refused, and never during a rollback.
        """
        is_changed = _takes_other_input(stored, job)
        runs, warnings = self._waiting(job.name) if stored.active_run_count else ([], [])
        names = [run.name for run in runs]
        if is_changed:
            names += self._listed(job.name)
        if names:  # A job in a listing may lack its payload.
            stored = stored_job(self._client, job.name) or stored
        problems: _Problems = {}
        for run in self._with_payloads(dict.fromkeys(names)):
            if problem := _misfit_after_edit(self._functions[job.handler], run, stored, job):
                problems.setdefault(problem, []).append(run)
        is_new = is_changed and not all(starmap(_was_refused, problems.items()))
        if is_new and not (force or self._rollbacks.includes(job.name)):
            return list(_lines(job.name, problems, _REFUSAL)), warnings
        return [], [*warnings, *_lines(job.name, problems, _CONSEQUENCE)]

    def warnings(self, job: str) -> Iterator[str]:
        """For a job that the code does not declare, so that its runs stay as they are."""
        runs, warnings = self._waiting(job)
        yield from warnings
        unfit: _Problems = {}
        for run in self._with_payloads(run.name for run in runs if run.handler in self._functions):
            function = self._functions[run.handler]
            if problem := _misfit(function, run.payload, dict.fromkeys(run.params)):
                unfit.setdefault(problem, []).append(run)
        yield from _lines(job, unfit, _FIX)
        unserved: _Problems = {}
        for run in runs:
            # A rollback holds and lists them.
            if run.handler not in self._handlers and not self._rollbacks.includes(job):
                unserved.setdefault(f"it has no handler {run.handler}", []).append(run)
        fix = "they run while an old worker has it, and are otherwise listed as undone"
        if unserved and self._will_be_held(job):
            fix = "the job is paused, so they wait with their input"
        yield from _lines(job, unserved, fix)

    def _will_be_held(self, name: str) -> bool:
        """The cluster also holds a job that a deploy retires while its queue is paused."""
        job = stored_job(self._client, name)
        if job is None:
            return False
        if job.held or job.paused or APP_LABEL not in job.labels:
            return job.held
        return is_paused(self._client, job.queue, QueueKind.QUEUE)

    def _waiting(self, job: str) -> tuple[list[Run], list[str]]:
        """The runs to check, and a warning if there are more."""
        listed = (self._client.list_runs(job, f"state={s}") for s in ("PENDING", "RETRY_WAIT"))
        runs = list(islice(chain.from_iterable(listed), RUNS_MAX + 1))
        warning = f"{job}: only {RUNS_MAX} of its waiting runs were checked against the new code"
        return runs[:RUNS_MAX], [warning] * (len(runs) > RUNS_MAX)

    def _listed(self, job: str) -> list[str]:
        """The triggered runs that a repair would start again, with the input that they have."""
        try:
            rows = self._client.list_undone(job, skip_quiet=True, rows_per_job=RUNS_MAX)
        except NotFound:
            return []
        ended = (row for row in rows if row.kind in ("failed", "cancelled"))
        return [row.run for row in ended if row.run and row.nominal_time is None]

    def _with_payloads(self, names: Iterable[str]) -> Iterator[Run]:
        for name in names:
            try:
                yield self._client.get_run(name, with_archived=False)
            except NotFound:
                continue


def _lines(job: str, problems: _Problems, fix: str) -> Iterator[str]:
    for problem, runs in islice(problems.items(), NAMES_MAX):
        names = [run.name.rpartition("/")[2] for run in runs[:NAMES_MAX]]
        shown = ", ".join(names) + ", ..." * (len(runs) > NAMES_MAX)
        is_waiting = all(run.state in _WAITING for run in runs)
        count = counted(len(runs), "waiting run" if is_waiting else "undone run")
        yield f"{job}: the new code cannot take {count} ({shown}): {problem}; {fix}"
    if others := sum(map(len, list(problems.values())[NAMES_MAX:])):
        yield f"{job}: the new code cannot take {others} more runs, for other reasons"


def _takes_other_input(old: Job, new: Job) -> bool:
    if old.labels.get(SIGNATURE_LABEL) != new.labels.get(SIGNATURE_LABEL):
        return True
    return {each.name for each in old.params} != {each.name for each in new.params}


def _was_refused(problem: str, runs: Sequence[Run]) -> bool:
    """Whether the old code could not take these runs either.

    A refusal that used no attempt may have come from an even older worker, with another complaint.
    """
    for run in runs:
        error = run.attempts[-1].error if run.attempts else None
        if error is None or error.kind != "arguments-invalid":
            return False
        if run.attempts[-1].number > run.attempt_count and problem not in error.message:
            return False
    return True


def _misfit_after_edit(function: Parameters, run: Run, old: Job, new: Job) -> str:
    """Why a function cannot take a run, once that has the new job's arguments and defaults."""
    own, before, after = (_arguments(each.payload) for each in (run, old, new))
    if own is None or before is None or after is None:
        return _misfit(function, run.payload, dict.fromkeys(run.params))
    given = {name: value for name, value in own.items() if before.get(name, ...) != value}
    values = _given_values(run, old)
    params: dict[str, object] = {}
    for param in new.params:
        if param.name in values:
            params[param.name] = _as_value_of(param, values.pop(param.name))
        elif param.default is not None or param.name in run.params:
            params[param.name] = None  # It has a value, but not one that must be checked.
    # The values of removed parameters arrive as arguments.
    return _misfit(function, json.dumps(after | given | values).encode(), params)


def _arguments(payload: bytes) -> dict[str, Any] | None:
    try:
        arguments = json.loads(payload or b"{}")
    except ValueError:
        return None
    return arguments if isinstance(arguments, dict) else None


def _given_values(run: Run, job: Job) -> dict[str, object]:
    """The values of parameters that must have come from a run's trigger."""
    values = {}
    for param in job.params:
        if param.name not in run.params:
            continue
        value = _as_value_of(param, run.params[param.name])
        # A date may be the run's own day.
        if param.default is None or (param.type != "DATE" and value != param.default):
            values[param.name] = value
    return values


def _as_value_of(param: Param, value: object) -> object:
    """Converts a value to a parameter's type. `Run.params` has each as text."""
    try:
        return typed(ParamType(param.type), text_of(value))
    except ValueError:
        return value


def _misfit(function: Parameters, payload: bytes, params: Mapping[str, object]) -> str:
    try:
        function.check(payload, params, complete=True)
        function.check_keys(payload)
    except (TypeError, ValueError) as error:
        return str(error)
    return ""
