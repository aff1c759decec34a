"""The queues, jobs and calendars that the editor offers for a namespace."""

import contextlib
from typing import NamedTuple

from tocsin.errors import InvalidArgument, NotAllowed
from tocsin.v1 import access_pb2, calendar_pb2, overview_pb2
from tocsin.workers import notify_payload
from tocsin_node.core.model import DEFAULT_NAMESPACE
from tocsin_node.web.pages.view import View

JOBS_OFFERED = 100
CALENDARS_OFFERED = 20
ADMIN_QUEUE = "admin-notifications"  # for subscriptions to all namespaces


class Queues(NamedTuple):
    granted: list[str] | None  # None without access control, or if the user may not list grants
    default: str


def first_namespace(view: View) -> str:
    """The namespace that a new job starts in."""
    own = (name for name in view.granted_queues if view.has("editor", name))
    return view.query("namespace") or view.caller.namespace or next(own, DEFAULT_NAMESPACE)


async def queues_of(view: View, namespace: str, *, is_subscription: bool) -> Queues:
    granted = await _granted(view, namespace) if view.settings.secured else None
    usual = notify_payload.QUEUE if is_subscription else "default"
    # A worker serves either notifications or jobs, and queues tend to be named accordingly.
    suitable = [queue for queue in granted or () if ("notif" in queue) == is_subscription]
    choices = suitable or granted or [usual]
    return Queues(granted, next((q for q in (namespace, usual) if q in choices), choices[0]))


async def _granted(view: View, namespace: str) -> list[str] | None:
    if namespace in view.granted_queues:
        return view.granted_queues[namespace]
    if not namespace or not view.has("owner", namespace):
        return None
    with contextlib.suppress(InvalidArgument, NotAllowed):
        found = await view.call(access_pb2.ListAccessRequest(parent=namespace, page_size=1))
        return [
            queue for each in found.namespaces if each.name == namespace for queue in each.queues
        ]
    return None


async def jobs_of(view: View, namespace: str) -> list[str]:
    if namespace and view.has("viewer", namespace):
        with contextlib.suppress(InvalidArgument):
            request = overview_pb2.SearchJobsRequest(parent=namespace, page_size=JOBS_OFFERED)
            found = await view.scan(request)
            return [each.job.name for each in found.matches if not each.job.HasField("notify")]
    return []


async def calendars_of(view: View, namespace: str) -> list[str]:
    if namespace and view.has("viewer", namespace):
        with contextlib.suppress(InvalidArgument):
            request = calendar_pb2.ListCalendarsRequest(
                parent=namespace, page_size=CALENDARS_OFFERED
            )
            return [each.name for each in (await view.scan(request)).calendars]
    return []
