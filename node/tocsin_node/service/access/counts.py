"""Restricts the counts in a node's status to the namespaces that the caller may read."""

from tocsin.v1 import cluster_pb2
from tocsin_node.core.model import namespace_of
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.access.caller import Caller, Role


async def restrict_status(
    status: cluster_pb2.GetStatusResponse, state: State, caller: Caller, time_slice: TimeSlice
) -> None:
    """Removes from `status` what a caller limited to some namespaces may not see.

    Leadership and membership are kept, because every client needs them.
    """
    if caller.sees_totals:
        return
    for field in ("alarms", "restored", "process_id", "standby_count", "standby_coverage"):
        status.ClearField(field)
    namespaces = caller.scopes[Role.VIEWER]
    status.job_count = sum(state.jobs_by_namespace[name] for name in namespaces)
    counters = list(filter(None, map(state.namespace_leases.get, namespaces)))
    status.active_run_count = sum(each.waiting + each.leased for each in counters)
    status.dead_letter_count = sum(each.failed for each in counters)
    alerts = state.alerts
    status.alert_count = sum(alerts.raised_by_namespace[name] for name in namespaces)
    # Also count the jobs whose schedule cannot be evaluated. Normally there are none.
    async for jobs in time_slice.parts(list(alerts.unplannable)):
        status.alert_count += sum(
            namespace_of(job) in namespaces and job not in alerts.raised for job in jobs
        )
