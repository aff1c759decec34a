"""Lists who would be notified of a job's events, by the rules that send those events."""

from tocsin.v1 import job_pb2
from tocsin_node.core.model import ALARM_EVENTS, EventKind
from tocsin_node.core.rules.events import notifications, selection
from tocsin_node.core.store.state import State
from tocsin_node.service import _convert
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.problems.messages import problem_proto
from tocsin_node.service.problems.scan import ProblemScan

_JOB_EVENTS = [kind for kind in EventKind if kind not in ALARM_EVENTS]


def subscribers(state: State, job: str, caller: Caller, scan: ProblemScan) -> job_pb2.Subscribers:
    found = job_pb2.Subscribers()
    if notifications.watched_job(state, job) is None:
        return found
    for subscription in map(state.subscription, sorted(selection.watchers(state, job))):
        spec = subscription.template
        assert spec.notify is not None, f"{subscription.name} is no subscription"
        kinds = [kind for kind in _JOB_EVENTS if notifications.receives(spec.notify, kind)]
        if not kinds:
            continue
        shown = found.subscriptions.add(
            events=[_convert.EVENT[kind] for kind in kinds],
            after_failures=spec.notify.after_failures,
            paused=subscription.paused,
        )
        if caller.sees(subscription.name):
            shown.name = subscription.name
            if subscription.name not in state.relay.copies:  # The home shard delivers those.
                shown.problems.extend(map(problem_proto, scan.blocked(subscription)))
    return found
