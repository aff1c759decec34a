"""Writes a team's namespace and queue into the requests that leave them out.

The node that receives a request does this before it routes or authorizes it. Shards, handlers and
the log therefore see only full names. Without it, each of these requests would mean `default`,
which the team may not use.

A parent is never changed, because without a slash it is a namespace. In a filter, only the terms
that name one job, calendar or run are, so a bulk change reaches nothing that it has not named.
"""

from collections.abc import Callable, Mapping, MutableSequence
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import DecodeError, Message

from tocsin import _team
from tocsin.v1 import job_pb2
from tocsin_node.admission.fields import RUN_PART
from tocsin_node.admission.jobs import AFTER_MAX
from tocsin_node.core.store.access import Access
from tocsin_node.service import _filters
from tocsin_node.service.access import permission
from tocsin_node.service.access.caller import Role
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import METHODS, Method

ITEMS_MAX = 1_000  # of a list; its handler refuses a longer one


@dataclass
class Team:
    """Completes one request.

    Attributes:
        queue: the only queue that is granted to the namespace, or empty.
        is_aware: the caller knows that a bare name can mean this namespace.
        has_named_columns: a batch of jobs by column had a bare name.
    """

    namespace: str
    queue: str
    is_aware: bool
    has_named_columns: bool = False

    def full(self, name: str) -> str:
        """The full name of a job or calendar."""
        return name if not name or "/" in name else f"{self.namespace}/{name}"

    def full_run(self, name: str) -> str:
        is_bare = RUN_PART.fullmatch(name.partition("/")[2])
        return f"{self.namespace}/{name}" if is_bare else name


def resolve(method: Method, request: Message, context: CallContext, access: Access) -> Team | None:
    """Changes a request in place. Returns None if the caller is no team, or it names nothing."""
    namespace = context.caller.namespace
    if context.lease and not context.caller.scopes[Role.VIEWER]:
        namespace = _team.only([context.lease.namespace])  # It has no namespace but its run's.
    if not namespace or method.name not in _RULES:
        return None
    team = Team(namespace, _team.only(access.policy(namespace).queues), context.team_aware)
    _RULES[method.name](team, request)
    return team


def with_results(request: Any, response: Message | bytes) -> Message:
    """Replaces `all_created`, from which a client would conclude that its jobs are in `default`."""
    data = response if isinstance(response, bytes) else response.SerializeToString()
    applied = job_pb2.ApplyJobsResponse.FromString(data)
    if applied.all_created:
        applied.all_created = False
        for name in request.columns.names:
            applied.results.add(name=name, created=True, changed=True)
    return applied


def _name(team: Team, request: Any) -> None:
    request.name = team.full(request.name)


def _each(names: MutableSequence[str], full: Callable[[str], str]) -> bool:
    """Returns whether a name has changed."""
    given = list(names[:ITEMS_MAX])
    completed = [full(name) for name in given]
    if completed != given:
        names[: len(given)] = completed
    return completed != given


def _run(team: Team, request: Any) -> None:
    request.name = team.full_run(request.name)


def _runs(team: Team, request: Any) -> None:
    _each(request.names, team.full_run)
    _filter(team, request)


def _filter(team: Team, request: Any) -> None:
    if request.filter:
        request.filter = _filters.in_namespace(request.filter, team.namespace)


def _undone(team: Team, request: Any) -> None:
    if request.parent:
        request.run = team.full_run(request.run)


def _run_or_lease(team: Team, request: Any) -> None:
    if not request.fencing_token:  # A lease gives access to a run in any namespace.
        request.run = team.full_run(request.run)


def _dismissal(team: Team, request: Any) -> None:
    _name(team, request)
    request.run = team.full_run(request.run)


def _preview(team: Team, request: Any) -> None:
    _name(team, request)
    _each(request.exclusions, team.full)


def _triggers(team: Team, request: Any) -> None:
    for trigger in request.triggers[:ITEMS_MAX]:
        _name(team, trigger)


def _calendar(team: Team, request: Any) -> None:
    if request.HasField("calendar"):
        _name(team, request.calendar)


def _calendar_preview(team: Team, request: Any) -> None:
    _name(team, request)
    _calendar(team, request)


def _definition(team: Team, job: job_pb2.Job) -> bool:
    """Returns whether it changed more than the job's name.

    The names in `needs`, `exclusions` and `notify` are relative to the job's namespace already.
    """
    _name(team, job)
    bare = [each for each in job.after[:AFTER_MAX] if each.job and "/" not in each.job]
    for each in bare:
        each.job = team.full(each.job)
    if team.queue and not job.queue:
        job.queue = team.queue
        return True
    return bool(bare)


def _creation(team: Team, request: Any) -> None:
    _definition(team, request.job)


def _update(team: Team, request: Any) -> None:
    if request.validate_only and "/" not in request.job.name and not team.is_aware:
        # Up to 0.8.0, `job apply` and a sync validate every job in this way, and take a bare name
        # for a job in `default`. If it passed, their prune would delete the job that they store.
        return
    _definition(team, request.job)
    for job in request.related[:ITEMS_MAX]:
        _definition(team, job)


def _batch(team: Team, request: Any) -> None:
    for job in request.jobs[:ITEMS_MAX]:
        _definition(team, job)
    team.has_named_columns = _each(request.columns.names, team.full)
    definitions = request.columns.definitions
    for place, written in enumerate(definitions[:ITEMS_MAX]):
        try:
            job = job_pb2.Job.FromString(written)
        except DecodeError:
            continue  # The handler reports it.
        if _definition(team, job):
            definitions[place] = job.SerializeToString(deterministic=True)


_Rule = Callable[[Team, Any], None]

# A method's permission shows where its request has a name.
_BY_PERMISSION: Mapping[permission.Namespaces, _Rule] = {
    permission.of_name: _name,
    permission.of_run: _run,
    permission.of_runs: _runs,
    permission.of_calendar: _calendar,
    permission.of_preview: _preview,
}
_RULES: Mapping[str, _Rule] = {
    **{
        method.name: _BY_PERMISSION[method.permission.namespaces]
        for method in METHODS.values()
        if method.permission.namespaces in _BY_PERMISSION
    },
    "JobService/CreateJob": _creation,
    "JobService/UpdateJob": _update,
    "JobService/ApplyJobs": _batch,
    "JobService/TriggerJobs": _triggers,
    "JobService/StreamTriggers": _triggers,
    "JobService/RepairUndone": _undone,
    "JobService/DismissFailures": _dismissal,
    "CalendarService/PreviewCalendar": _calendar_preview,
    "LogService/LocateLog": _run_or_lease,
    "RunService/GetUpstream": _run_or_lease,
    "JobService/ListJobs": _filter,
    "OverviewService/SearchJobs": _filter,
    "RunService/ListRuns": _filter,
    "RunService/ExportRuns": _filter,
    "RunService/WatchRuns": _filter,
}
