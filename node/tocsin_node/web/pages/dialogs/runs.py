"""The plans of the buttons that retry, cancel or move a run, or each selected one."""

import asyncio
from collections.abc import Sequence
from typing import Any, NamedTuple

from tocsin._advice import counted
from tocsin.errors import InvalidArgument
from tocsin.v1 import run_pb2
from tocsin_node.core.model import LISTING
from tocsin_node.web.pages.dialogs.asking import Asked
from tocsin_node.web.pages.dialogs.plans import Outcome, Plan, page_of
from tocsin_node.web.pages.view import View


class Change(NamedTuple):
    """A run that a request would change, with the leader's words about that."""

    run: run_pb2.Run
    result: run_pb2.ItemResult


async def retry(view: View, asked: Asked) -> Plan:
    changes, refusals = await _dry_run(view, asked)
    values = {
        "selected": asked.selected,
        "changes": changes,
        "refusals": refusals,
        "request": asked.request,
        "open_parts": open_parts,
    }
    message = "The run will start" if asked.request.ignore_needs else "The run will be retried"
    if asked.selected:
        message = f"Retrying {counted(len(changes), 'run')}"
    return Plan("retry", values, _calls(asked, changes), Outcome(message))


async def cancel(view: View, asked: Asked) -> Plan:
    changes, refusals = await _dry_run(view, asked)

    def done(answers: Sequence[Any]) -> Outcome:
        if asked.selected:
            return Outcome(f"Cancelling {counted(len(changes), 'run')}")
        effect = answers[0].results[0].effect
        return Outcome("Cancellation requested" + (effect and f". {effect.capitalize()}."))

    values = {"selected": asked.selected, "changes": changes, "refusals": refusals}
    return Plan("cancel", values, _calls(asked, changes), done)


async def reschedule(view: View, asked: Asked) -> Plan:
    """Asks only before a timer starts early. The page has already shown any other new time."""
    request = run_pb2.GetRunRequest(name=asked.request.name, with_archived=False)
    run = (await view.call(request)).run

    def done(answers: Sequence[Any]) -> Outcome:
        if asked.request.HasField("due_time"):
            return Outcome("The run was moved", page=page_of(answers[0].run))
        return Outcome("The run is due now" if run.deferred else "The next attempt is due now")

    asks = run.deferred and asked.request.HasField("delay")
    return Plan("start_now", {"run": run}, {run.name: asked.request}, done, asks=asks)


def open_parts(run: run_pb2.Run) -> list[str]:
    """Some of a run's parts that have not succeeded."""
    names = (*run.children.failed, *run.children.unfinished, *run.children.cancelled)
    return [name for name in dict.fromkeys(names) if name != LISTING]


async def _dry_run(view: View, asked: Asked) -> tuple[list[Change], list[str]]:
    """The runs that the request would change, and why it would refuse each other one."""
    if not asked.selected and len(asked.request.names) != 1:
        raise InvalidArgument("names: expected one run")

    async def of_run(name: str) -> Change | str:
        (result,) = (await view.call(asked.copy(names=[name], validate_only=True))).results
        if result.status.code:
            return str(result.status.message)
        found = await view.call(run_pb2.GetRunRequest(name=name, with_payload=True))
        return Change(found.run, result)

    found = await asyncio.gather(*map(of_run, asked.selected or asked.request.names))
    changes = [each for each in found if isinstance(each, Change)]
    return changes, [each for each in found if isinstance(each, str)]


def _calls(asked: Asked, changes: Sequence[Change]) -> dict[str, Any]:
    return {run.name: asked.copy(names=[run.name]) for run, _ in changes}
