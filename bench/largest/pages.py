"""The costliest pages and HTTP calls of a team, and how they delay another team's call."""

import asyncio
import json
import ssl
import time
from typing import NamedTuple

import httpcore
from google.protobuf.json_format import MessageToDict

from bench.largest import team as data
from bench.largest.team import BATCH, FAILING, HEAD, NAME, PARTS, ROOT, SCRIPT, WIDE, Fields, Team

LOADS = 6  # of the page at once, as from a team's open dashboards
OTHER = "other"


class Page(NamedTuple):
    """A row of the benchmark. `{run}` in the path stands for the run with the most parts."""

    path: str
    body: Fields | None = None


_FORM = {
    "job": SCRIPT,
    "etag": "1",
    "what": "command",
    "queue": NAME,
    "command": json.loads(data.script_job(SCRIPT, 99)["payload"])["command"],
}
_JOBS = [data.job(f"{NAME}/http{n}", parts={"names": data.short_names(700)}) for n in range(BATCH)]
_APPLY = MessageToDict(data.request("JobService/ApplyJobs", {"jobs": _JOBS, "request_id": ""}))

PAGES = (
    Page(f"/?namespace={NAME}"),
    Page(f"/jobs?namespace={NAME}"),
    Page(f"/runs?namespace={NAME}"),
    Page(f"/changes?namespace={NAME}"),
    Page(f"/grid?job={HEAD}&by=hour"),
    Page(f"/jobs/{SCRIPT}"),
    Page(f"/jobs/{SCRIPT}/history"),
    Page(f"/jobs/{SCRIPT}/edit"),
    Page(f"/jobs/{WIDE}"),
    Page(f"/jobs/{WIDE}/edit"),
    Page(f"/jobs/{WIDE}/trigger"),
    Page(f"/jobs/{FAILING[3]}"),
    Page(f"/jobs/{PARTS}"),
    Page(f"/jobs/{ROOT}/graph"),
    Page("/runs/{run}"),
    Page(f"/calendars/{data.CALENDARS[0]}"),
    Page("/editor/review", _FORM),
    Page("/v1/JobService/ListJobs", {"parent": NAME, "pageSize": BATCH}),
    Page("/v1/JobService/ListJobChanges", {"name": SCRIPT, "pageSize": BATCH}),
    Page("/v1/RunService/ListRuns", {"parent": NAME, "pageSize": BATCH}),
    Page("/v1/JobService/ApplyJobs", _APPLY),
)


async def other_teams_delay_s(team: Team, other: Team, page: Page) -> float:
    """Loads a page several times at once. Returns the longest of the other team's calls meanwhile.

    Raises:
        ConnectionError: a request was refused.
    """
    url = team.credentials.web[0]
    tls = ssl.create_default_context(cadata=team.credentials.ca)
    tls.check_hostname = False
    content = None if page.body is None else json.dumps(page.body).encode()
    update = {"job": f"{OTHER}/report", "command": "true", "queue": OTHER, "allowMissing": True}

    async def send(sender: Team, path: str, body: bytes | None) -> None:
        headers = {"Authorization": f"Bearer {sender.token}", "Content-Type": "application/json"}
        method = "GET" if body is None else "POST"
        response = await pool.request(method, url + path, headers=headers, content=body)
        if response.status != 200:
            raise ConnectionError(f"{response.status}: {response.content[-300:]!r}")

    async with httpcore.AsyncConnectionPool(ssl_context=tls, max_connections=None) as pool:
        path, longest_s = page.path.replace("{run}", team.parts_run), 0.0
        loads = asyncio.gather(
            *(send(team, path, content) for _ in range(LOADS)), return_exceptions=True
        )
        while not loads.done():
            began_s = time.monotonic()
            await send(other, "/v1/JobService/UpdateJob", json.dumps(update).encode())
            longest_s = max(longest_s, time.monotonic() - began_s)
            await asyncio.sleep(0.02)
        for error in filter(None, await loads):
            raise error
    return longest_s
