"""The plans of Repair and Dismiss: the leader's dry runs, whose digests it enforces."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from tocsin import _advice
from tocsin.errors import NotFound
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.core.model import CHILD_MARK, LISTING
from tocsin_node.web.pages.dialogs.asking import Asked
from tocsin_node.web.pages.dialogs.plans import Outcome, Plan
from tocsin_node.web.pages.dialogs.runs import open_parts
from tocsin_node.web.pages.view import View

WHOLE_RUN = "*"  # the choice that is no part's name
ROWS_READ = 1_000  # to find a run's parts

# What a dismissal cannot undo, by its result.
BEGUN = {
    "stopping": "An attempt had already started. It is being stopped, and may have had its effect. "
    "If it still succeeds, that counts, and the jobs after it can start. "
    f"{_advice.BLOCKED_HANDLER.capitalize()}.",
    "interrupted": "An attempt had already run, and may have had its effect.",
}


class Parts(NamedTuple):
    names: Sequence[str] = ()  # those that the dialog offers
    undone_count: int = 0


async def repair(view: View, asked: Asked) -> Plan:
    found = await view.call(asked.copy(validate_only=True))
    parent, digest = found.plan.parent, found.plan.plan_digest
    summary = _advice.plan_summary(found.plan, gap=asked.request.gap)
    request = asked.copy(plan_digest="" if asked.accepts_changes else digest)

    def done(answers: Sequence[Any]) -> Outcome:
        if answers[0].plan.repeated:
            return Outcome("An earlier try had already started this")
        return Outcome(f"Repairing {parent}")

    values = {"plan": found.plan, "summary": summary}
    calls = {parent: request} if summary else {}
    return Plan("repair", values, calls, done, condition=digest)


async def dismiss(view: View, asked: Asked) -> Plan:
    job = asked.request.name
    run, _, named_part = asked.request.run.partition(CHILD_MARK)
    parts = await _parts(view, job, run) if run and not named_part else Parts()
    choice = asked.options.get("part", "")
    request = asked.copy(note=asked.options.get("note", "").strip())
    if choice not in ("", WHOLE_RUN):
        request.part = choice
        if "everyRun" in asked.options:
            request.run = ""
    dry_run = job_pb2.DismissFailuresRequest()
    dry_run.CopyFrom(request)
    dry_run.validate_only = True
    found = await view.call(dry_run)
    request.plan_digest = "" if asked.accepts_changes else found.plan_digest
    must_choose = bool(parts.names) and not choice
    values = {
        "request": request,
        "found": found,
        "parts": parts.names,
        "part_count": parts.undone_count,
        "run": run,
        "must_choose": must_choose,
        "whole_run": WHOLE_RUN,
        "blocked_handler": _advice.BLOCKED_HANDLER,
    }
    calls = {job: request} if found.dismissed_count and not must_choose else {}
    return Plan("dismiss", values, calls, _dismissed, condition=found.plan_digest)


async def _parts(view: View, job: str, run: str) -> Parts:
    """The parts that can be dismissed by themselves. An entry outlives its run."""
    listed = await view.call(job_pb2.ListUndoneRequest(parent=job, page_size=ROWS_READ))
    rows = [row for row in listed.work if row.run == run]
    names = [part for row in rows for part in row.parts]
    count = sum(row.part_count for row in rows)
    with suppress(NotFound):
        found = (await view.call(run_pb2.GetRunRequest(name=run))).run
        if not rows and found.children.failed_count:
            request = run_pb2.ListRunsRequest(parent=job, filter=f"parent={run} state=FAILED")
            names += (each.part.name for each in (await view.call(request)).runs if each.undone)
        names += open_parts(found)
        count = count or found.children.failed_count + found.children.cancelled_count
    names = [name for name in dict.fromkeys(names) if name != LISTING]
    return Parts(names, count)


def _dismissed(answers: Sequence[job_pb2.DismissFailuresResponse]) -> Outcome:
    (answer,) = answers
    if answer.repeated:
        return Outcome("An earlier try had already dismissed this")
    if not answer.dismissed_count:
        why = "The work has succeeded or was dismissed meanwhile."
        return Outcome(f"Nothing was left to dismiss. {why}", "warning")
    results = {each.result for each in answer.dismissals}
    followers = dict.fromkeys(name for each in answer.dismissals for name in each.followers)
    begun = [words for result, words in BEGUN.items() if result in results][:1]
    count = answer.dismissed_count
    sentences = [f"Dismissed {count:,} items." if count > 1 else "Dismissed.", *begun]
    if "cancelled" in results:
        sentences.append("What was waiting will not start.")
    if followers:
        sentences.append(f"This starts {', '.join(followers)}.")
    return Outcome(" ".join(sentences), "warning" if begun else "succeeded")
