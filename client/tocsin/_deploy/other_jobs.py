"""Checks an application's new code against the jobs that use its handlers but are not declared.

An application creates such jobs while it runs, for example one for each customer.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Iterator, Mapping
from typing import Any

from tocsin._convert import from_job
from tocsin._deploy.code import Code
from tocsin._deploy.waiting import NAMES_MAX, WaitingRuns
from tocsin._owner_labels import APP_LABEL
from tocsin._signature import Parameters, misfit, signature_of
from tocsin._specs.job_code import check_arguments, starts_by_itself
from tocsin._specs.payload import json_object
from tocsin.errors import ApiError
from tocsin.types import Job
from tocsin.v1 import job_pb2
lazy from tocsin.client import Client
lazy from tocsin.worker._attempts._handler import Handler

BUSY_MAX = 20  # jobs whose waiting runs are checked too


class OtherJobs:
    """Names the jobs that the new code cannot run, and how to save them.

    Args:
        owned: The application's jobs before the sync, which have the previous code's handlers.
    """

    def __init__(self, code: Code, owned: Collection[Job]) -> None:
        self._app = code.app
        self._handlers = code.handlers
        self._functions = code.functions
        self._known = {*code.handlers, *(job.handler for job in owned)}
        self._fitting: set[Hashable] = set()  # see `_call_of`
        # On any other queue, a handler's name means other code.
        jobs = *owned, *(each.document.job for each in code.declarations)
        self._queues = {*code.queues, *(job.queue for job in jobs)}

    def warnings(self, client: Client, waiting: WaitingRuns) -> Iterator[str]:
        try:
            yield from self._warnings(client, waiting)
        except ApiError as error:  # The declared jobs are stored, so do not fail now.
            yield f"other jobs that use the handlers of {self._app} were not checked: {error}"

    def _warnings(self, client: Client, waiting: WaitingRuns) -> Iterator[str]:
        counts, examples, busy = Counter[str](), dict[str, list[str]](), list[str]()
        for job in filter(self._is_ours, self._candidates(client)):
            if problem := self._problem(job):
                counts[problem] += 1
                if counts[problem] <= NAMES_MAX:
                    examples.setdefault(problem, []).append(job.name)
            elif job.active_run_count:
                busy.append(job.name)
        common = dict(counts.most_common(NAMES_MAX))
        for problem, count in common.items():
            names = ", ".join(examples[problem]) + ", ..." * (count > NAMES_MAX)
            jobs = "1 other job" if count == 1 else f"{count} other jobs"
            yield f"the new code cannot run {jobs} ({names}): {problem}"
        if rest := counts.total() - sum(common.values()):
            yield f"the new code cannot run {rest} more jobs, for other reasons"
        for name in busy[:BUSY_MAX]:
            yield from waiting.warnings(name)
        if len(busy) > BUSY_MAX:
            yield f"the waiting runs of only {BUSY_MAX} of {len(busy)} other jobs were checked"

    def _candidates(self, client: Client) -> Iterator[job_pb2.Job]:
        """The jobs as brief messages, because there can be very many."""
        prefix = f"{self._app}."
        yield from client._brief_jobs(f"handler={prefix}*")
        for name in sorted(self._known):
            if not name.startswith(prefix):
                yield from client._brief_jobs(f"handler={name}")

    def _is_ours(self, job: job_pb2.Job) -> bool:
        """Whether this application's workers would get a future run of an undeclared job."""
        is_over = job.finished and not (job.active_run_count or job.after)
        if APP_LABEL in job.labels or job.queue not in self._queues or is_over:
            return False
        return job.handler in self._known or job.handler.rpartition(".")[0] == self._app

    def _problem(self, job: job_pb2.Job) -> str:
        if (handler := self._handlers.get(job.handler)) is None:
            return (
                f"it has no handler {job.handler}; declare a function {self._serving(job.handler)}"
                ", or store the jobs again with another"
            )
        if handler.raw or job.payload_hidden:
            return ""
        if (arguments := json_object(job.payload or b"{}")) is None:
            return "the payload is not a JSON object of arguments"
        function = self._functions.get(job.handler)
        try:
            if (call := _call_of(job, arguments)) not in self._fitting:
                _check_call(handler, function, from_job(job), arguments)
                self._fitting.add(call)
            if function is not None:
                function.check_values(arguments)
        except (TypeError, ValueError) as error:
            problem = misfit(error) if isinstance(error, TypeError) else error
            return f"{problem}; let {job.handler} accept their args, or store the jobs again"
        return ""

    def _serving(self, handler: str) -> str:
        """How code gets a handler. The application's name differs between environments."""
        app, _, function = handler.rpartition(".")
        return f"named {function}" if app == self._app else f'with handler="{handler}"'


def _call_of(job: job_pb2.Job, arguments: Mapping[str, Any]) -> Hashable:
    """All that `_check_call` depends on, except the values of the arguments."""
    is_started = bool(job.schedules or job.after)
    is_started = is_started or job.HasField("notify") or job.HasField("fixed_delay")
    params = tuple(each.SerializeToString() for each in job.params) if job.params else ()
    return job.handler, tuple(arguments), is_started, params


def _check_call(
    handler: Handler, function: Parameters | None, job: Job, arguments: Mapping[str, Any]
) -> None:
    """Raises TypeError or ValueError if a worker could not call the handler for a job."""
    if function is not None:
        check_arguments(function, job)
        return
    signature = signature_of(handler.function)
    bind = signature.bind if starts_by_itself(job) else signature.bind_partial
    bind(None, **{**arguments, **{each.name: None for each in job.params}})
