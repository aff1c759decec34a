"""Builds the `Incident` that tells a subscription why its jobs are blocked."""

from msgspec.structs import replace

from tocsin.diagnostics import Advice
from tocsin_node.core.model import SECOND_MS, Incident, RunState, namespace_of
from tocsin_node.core.rules.by_request.cancel_retry import cannot_retry
from tocsin_node.core.rules.undone_work.undone_runs import NOT_NEEDED
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked import kinds
from tocsin_node.leader.blocked.findings import JOBS_NAMED, Finding
from tocsin_node.leader.dispatch.features import HOST_PREFIX
from tocsin_node.leader.dispatch.sessions import Sessions
from tocsin_node.planning import advice
from tocsin_node.planning.needs import time_text

CAUSES_NAMED = 5
MESSAGE_CHARS_MAX = 500


def incident_of(id_: str, findings: dict[str, Finding], since_ms: int) -> Incident:
    """Builds the incident for one problem, or for several problems that are all missing workers.

    The first finding supplies the incident's kind and subject.
    """
    every = list(findings.values())
    stall, main_job = every[0].stall, every[0].main_job
    jobs = list(dict.fromkeys([main_job, *(job for finding in every for job in finding.jobs)]))
    # The first becomes the event's `job`, so it must be of the same team as the subject.
    team = namespace_of(main_job)
    named = sorted(jobs[:JOBS_NAMED], key=lambda job: (namespace_of(job) != team, job))
    is_complete = all(finding.job_count == len(finding.jobs) for finding in every)
    count = len(jobs) if is_complete else sum(finding.job_count for finding in every)
    messages = [_message(key, finding) for key, finding in findings.items()]
    if len(messages) > CAUSES_NAMED:
        messages[CAUSES_NAMED:] = [f"and {len(messages) - CAUSES_NAMED} more"]
    if len(every) > 1:
        fix = "start the missing workers, or correct the jobs"
    elif stall.kind in (kinds.HELD, kinds.AUTO_PAUSED):
        fix = str(stall.fix_for(stall.subject))
    else:
        fix = str(stall.fix_for(jobs[0] if count == 1 else "JOB"))
    return Incident(
        id_,
        stall.kind.name,
        stall.subject,
        "; ".join(messages)[:MESSAGE_CHARS_MAX],
        fix,
        tuple(named),
        count,
        sum(finding.run_count for finding in every),
        since_ms,
        stall.blocked_by,
    )


def _message(key: str, finding: Finding) -> str:
    queue = finding.stall.subject
    if finding.has_variants and key.startswith("queue "):
        return f"no worker serves queue {queue!r}"
    if finding.has_variants and key.startswith("handlers "):
        return f"no worker offers many of the handlers on queue {queue!r}"
    return finding.stall.message


def with_gone_workers(
    incident: Incident, findings: dict[str, Finding], sessions: Sessions, now_ms: int
) -> Incident:
    """Names the last worker to leave each queue and handler that now has none."""
    notes: dict[str, str] = {}
    for stall in (finding.stall for finding in findings.values()):
        if stall.kind is not kinds.NO_WORKER or stall.route is None:
            continue
        queue, handler, features = stall.route
        names_host = any(each.startswith(HOST_PREFIX) for each in features)
        if names_host or sessions.serving(queue, handler):
            continue
        gone = (each for each in sessions.gone(queue, now_ms) if handler in each.handlers)
        if (worker := next(gone, None)) is not None:
            where = f" on host {worker.host}" if worker.host else ""
            what = "has gone after a drain" if worker.draining else "has gone"
            seen = time_text(worker.last_heartbeat_time_ms // SECOND_MS * SECOND_MS)
            notes[worker.worker_id] = f"worker {worker.worker_id!r}{where} {what}, last seen {seen}"
    message = "; ".join([incident.message, *notes.values()])
    return replace(incident, message=message[:MESSAGE_CHARS_MAX])


def at_its_end(state: State, incident: Incident) -> Incident:
    """Returns the incident as it is reported when it ends.

    If the run at its root is still failed, or was only cancelled, the message gains a note. Without
    it, the end of the incident would suggest that the run's work had been done.
    """
    root = state.runs.get(incident.blocked_by)
    if root is None:
        return incident
    was_unfinished = incident.kind in (kinds.BLOCKED.name, kinds.HELD_UP.name)
    if incident.kind == kinds.NEEDS_UNMET.name and root.state is RunState.FAILED:
        note = "that run has not been retried, but no run waits for it any longer"
    elif was_unfinished and root.state is RunState.CANCELLED and not root.origin.is_superseded:
        note = "the run was cancelled before it finished"
        whole = root.origin.child.parent if root.origin.child else root.name
        fix = advice.for_failure(state, root.job, whole) if state.job(root.job) else Advice()
        is_wanted = state.runs.get(whole, root).stage.disposal not in NOT_NEEDED
        if fix.is_command and is_wanted and cannot_retry(state, whole) is None:
            note += f" (to finish its work: {fix})"
    else:
        return incident
    return replace(incident, message=f"{incident.message}; {note}")
