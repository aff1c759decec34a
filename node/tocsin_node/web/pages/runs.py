"""The list of runs, and one run."""

import contextlib
import re
from collections.abc import Iterable
from datetime import timedelta
from typing import Any

from starlette.responses import RedirectResponse, Response

from tocsin._convert.params import key_term
from tocsin._specs.job_words import input_words
from tocsin.errors import InvalidArgument, NotFound
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.admission.due import AHEAD_MS_MAX
from tocsin_node.core.model import CHILD_MARK
from tocsin_node.service._filters import is_run_term
from tocsin_node.web.pages import undone, undone_buttons
from tocsin_node.web.pages.view import View

PAGE_SIZE = 50
CHILDREN_SHOWN = 20

_PART_TERMS = ("part=", "host=", "parent=", "child=", "cause=CHILD")
_WORD = re.compile(r'(?:[^\s"]|"[^"]*")+')


async def search(view: View) -> Response:
    words = [word for word in _WORD.findall(view.query("q")) if word not in ("AND", "*")]
    terms = [word if is_run_term(word) else f"search={word}" for word in words]
    if state := view.query("show").upper():
        terms.append(f"state={state}")
    try:
        found = await _find(view, [*terms, "child=true"] if view.query("parts") else terms)
        parts = await _named_parts(view, terms)
    except InvalidArgument as error:
        return await view.render(
            "runs", found=run_pb2.ListRunsResponse(), parts=[], problem=error, page_size=0
        )
    return await view.render("runs", found=found, parts=parts, problem="", page_size=PAGE_SIZE)


async def _named_parts(view: View, terms: list[str]) -> list[run_pb2.Run]:
    """The newest parts whose own name or error has a word of the search, such as a customer.

    A list of runs leaves out parts unless its filter has a term about them.
    """
    texts = (term.partition("=")[2] for term in terms if term.startswith(("search=", "text=")))
    words = [text.strip('"').casefold() for text in texts]
    is_elsewhere = any(view.query(key) for key in ("page", "parts", "deliveries"))
    if not words or is_elsewhere or any(term.startswith(_PART_TERMS) for term in terms):
        return []
    found = await _find(view, [*terms, "child=true"])
    named = (run for run in found.runs if any(word in _own_text(run) for word in words))
    return list(named)[:CHILDREN_SHOWN]


def _own_text(part: run_pb2.Run) -> str:
    error = part.attempts[-1].error.message if part.attempts else ""
    return f"{part.part.name} {error}".casefold()


async def _find(view: View, terms: list[str]) -> Any:
    async def matching(*more: str) -> Any:
        request = run_pb2.ListRunsRequest(
            parent=view.query("job") or view.query("namespace"),
            filter=" ".join([*terms, *more]),
            page_size=PAGE_SIZE,
            page_token=view.query("page"),
            with_small_payloads=True,
            with_archived=True,
        )
        return await view.scan(request)

    if view.query("deliveries"):
        return await matching("delivery=true")
    is_chosen = any(term.startswith(("job=", "cause=", "delivery=")) for term in terms)
    if not is_chosen and not view.query("job"):
        return await matching("delivery=false")
    return await matching()


async def run(view: View) -> Response:
    request = run_pb2.GetRunRequest(
        name=view.name, with_payload=True, with_archived=True, with_chain=True, search_repeats=True
    )
    try:
        answer = await view.get(request)
    except NotFound:
        # An entry of undone work outlives its run, so its link also has the scheduled time.
        if not view.query("at"):
            raise
        job_page = "/jobs/" + view.name.rpartition("/")[0]
        return RedirectResponse(view.link(job_page, at=view.query("at")), 303)
    found = answer.run
    try:
        about = await view.get(job_pb2.GetJobRequest(name=view.name.rpartition("/")[0]))
        job, has_dependants = about.job, bool(about.dependants)
    except NotFound:
        job, has_dependants = None, False
    # Attempt numbers can repeat, but fencing tokens cannot.
    by_token = {attempt.fencing_token: attempt for attempt in found.attempts}
    selected = by_token.get(view.number("attempt")) or by_token.get(max(by_token, default=0))
    # A delivery's payload is its destination, which may hold a secret.
    work = {} if found.HasField("event") else input_words(found.handler, found.payload)
    try:
        new_time, problem = view.instant("due"), ""
    except InvalidArgument as error:
        new_time, problem = None, str(error)
    latest_time = view.now + timedelta(milliseconds=AHEAD_MS_MAX)
    stuck = await undone.stuck_row(view, found)
    return await view.render(
        "run",
        new_time=new_time,
        latest_time=latest_time,
        problem=problem,
        run=found,
        chain=answer.chain,
        offered=undone_buttons.of_run(found, stuck),
        stuck=stuck,
        key_term=key_term(found.key),
        job=job,
        has_dependants=has_dependants,
        children=await _children(view, found),
        selected=selected,
        work=work,
    )


async def _children(view: View, parent: run_pb2.Run) -> list[run_pb2.Run]:
    """Some children of a run: failed, unfinished and cancelled ones, and then the others."""
    if not parent.HasField("children"):
        return []
    counts = parent.children
    unfinished = await _named_children(view, parent, counts.unfinished)
    failed = await _listed_children(view, parent, "state=FAILED")
    # Many failures must not hide the part that the run still waits for.
    shown = [*failed[: CHILDREN_SHOWN - len(unfinished)], *unfinished]
    if counts.cancelled_count and len(shown) < CHILDREN_SHOWN:
        shown += await _listed_children(view, parent, "state=CANCELLED")
    if len(shown) < CHILDREN_SHOWN:
        others = await _listed_children(view, parent)
        shown += sorted(others, key=lambda child: child.state == run_pb2.RUN_STATE_SUCCEEDED)
    return list({child.name: child for child in shown}.values())[:CHILDREN_SHOWN]


async def _named_children(
    view: View, parent: run_pb2.Run, parts: Iterable[str]
) -> list[run_pb2.Run]:
    found = []
    for part in parts:
        request = run_pb2.GetRunRequest(name=parent.name + CHILD_MARK + part)
        with contextlib.suppress(NotFound):  # It has ended and was evicted meanwhile.
            found.append((await view.get(request)).run)
    return found


async def _listed_children(view: View, parent: run_pb2.Run, terms: str = "") -> list[run_pb2.Run]:
    request = run_pb2.ListRunsRequest(
        parent=parent.name.rpartition("/")[0],
        filter=f"parent={parent.name} {terms}",
        page_size=CHILDREN_SHOWN,
        with_archived=True,
    )
    return list((await view.get(request)).runs)
