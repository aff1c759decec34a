"""The plans of the buttons for queues, namespaces, workers, calendars and tokens."""

from tocsin.v1 import calendar_pb2, overview_pb2, queue_pb2
from tocsin_node.web.pages import tokens, usage
from tocsin_node.web.pages.dialogs.asking import Asked
from tocsin_node.web.pages.dialogs.plans import PAUSE_HOURS, Outcome, Plan, pause_fields
from tocsin_node.web.pages.view import View

USERS_NAMED = 10  # of a calendar


async def pause_queue(view: View, asked: Asked) -> Plan:
    name = asked.request.name
    queue = await _queue(view, asked)
    values = {"queue": queue, "is_namespace": _is_namespace(asked), "hours": PAUSE_HOURS}
    calls = {name: asked.copy(**pause_fields(view, asked))}
    return Plan("pause_queue", values, calls, Outcome(f"Paused {name}"))


async def resume_queue(view: View, asked: Asked) -> Plan:
    name, is_namespace = asked.request.name, _is_namespace(asked)
    queue = await _queue(view, asked)
    stays_paused = False
    is_needed = queue.paused
    if is_namespace:
        by_team = queue.HasField("team_pause")
        by_admin = queue.HasField("admin_pause") if by_team else queue.paused
        stays_paused = by_team and by_admin
        is_needed = by_team if asked.request.team or not view.has("admin") else by_admin
    values = {
        "queue": queue,
        "is_namespace": is_namespace,
        "is_of_team": asked.request.team,
        "is_needed": is_needed,
        "stays_paused": stays_paused,
        "outdated": await usage.outdated(view, name) if is_namespace and is_needed else [],
    }
    calls = {name: asked.request} if is_needed else {}
    done = Outcome(f"Ended one of two pauses of {name}" if stays_paused else f"Resumed {name}")
    return Plan("resume_queue", values, calls, done, version=queue.etag)


async def drain_worker(view: View, asked: Asked) -> Plan:
    """The request names one process of the worker, so it cannot reach a later one."""
    view.require("admin")
    name = asked.request.worker_id
    return Plan("drain_worker", {"name": name}, {name: asked.request}, Outcome("Draining"))


async def delete_calendar(view: View, asked: Asked) -> Plan:
    name = asked.request.name
    view.require("editor", name)
    calendar = (await view.call(calendar_pb2.GetCalendarRequest(name=name))).calendar
    if calendar.job_count:
        request = overview_pb2.SearchJobsRequest(filter=f"calendar={name}", page_size=USERS_NAMED)
        users = [match.job.name for match in (await view.call(request)).matches]
        return Plan("delete_calendar", {"calendar": calendar, "users": users}, calls={})
    calls = {name: asked.copy(etag=calendar.etag)}
    done = Outcome(f"Deleted {name}", page="/calendars")
    return Plan("delete_calendar", {"calendar": calendar}, calls, done, version=calendar.etag)


async def revoke_token(view: View, asked: Asked) -> Plan:
    view.require("owner")
    token = await tokens.find(view, asked.request.id)
    calls = {token.id: asked.request}
    return Plan("revoke_token", {"token": token}, calls, Outcome("Token revoked"))


def _is_namespace(asked: Asked) -> bool:
    return bool(asked.request.kind == queue_pb2.QUEUE_KIND_NAMESPACE)


async def _queue(view: View, asked: Asked) -> queue_pb2.Queue:
    request = queue_pb2.GetQueueRequest(kind=asked.request.kind, name=asked.request.name)
    found: queue_pb2.Queue = (await view.call(request)).queue
    return found
