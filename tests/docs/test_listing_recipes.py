"""Every listing in the manual fails when its source fails, with the real programs.

The recipes are read from the guide. Each has `min_parts: 0` here, so each must notice by itself.
"""

import importlib
import json
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest
import yaml

from tests.docs.pages import ROOT
from tests.support.http_site import reply, site  # noqa: F401
from tests.support.listings import run_once
from tests.support.postgres import running_postgres
from tocsin.workers.http import AddressPolicy, create_http_worker
from tocsin.workers.shell import create_shell_worker

# ruff: noqa: F811

pytestmark = pytest.mark.slow

GUIDE = (ROOT / "docs/guide/parts.md").read_text()
JOBS = [
    job for text in re.findall(r"(?s)```yaml\n(.*?)```", GUIDE) for job in yaml.safe_load_all(text)
]
COMMANDS = [
    *(job["parts_command"] for job in JOBS if "parts_command" in job),
    *re.findall(r"`([^`\n]*\b(?:psql|curl) -[^`\n]*)`", GUIDE),
]
PSQL = [command for command in COMMANDS if "psql" in command]
CURL = [command for command in COMMANDS if "curl" in command]
IDS = ["1", "2", "3", "4", "5", "6"]

# What the view `customer` selects. With FETCH_COUNT, psql prints the rows before an error.
SINCE = "date '2020-01-01' AS since FROM generate_series(1, 6) AS n"
BROKEN_VIEWS = {
    "an unknown column": f"n AS ib, {SINCE}",
    "an error halfway": f"n + 0 / (5 - n) AS id, {SINCE}",
    "a timeout": f"n AS id, {SINCE}, pg_sleep(60)",
}
SCRIPT = "SET timezone = UTC;\n\\set FETCH_COUNT 2\nSELECT id FROM customer;\nRESET timezone;\n"

SIGN_IN = reply(200, b"<html>Sign in</html>")
BROKEN_REPLIES = {
    "an empty 503": reply(503),
    "a redirect to a sign-in page": reply(302, Location="/sign-in"),
    "a redirect to an empty page": reply(302, Location="/empty"),
    "a redirect to nowhere": reply(302),
    "an empty 200": reply(200),
    "an object": reply(200, b"{}"),
    "half a body": reply(200, b"[]", Content_Length="9", Connection="close"),
}


def test_every_recipe_has_a_test():
    assert (len(PSQL), len(CURL)) == (2, 1)
    assert sorted(PSQL + CURL) == sorted(COMMANDS)
    others = set((ROOT / "docs").rglob("*.md")) - {ROOT / "docs/guide/parts.md"}
    recipe = re.compile(r"parts_(?:command|url): |--parts-(?:command|url) (?![A-Z]+`)")
    assert [page.name for page in others if recipe.search(page.read_text())] == []


async def run_command(command, **keys):
    keys |= {"command": "true", "parts_command": command, "min_parts": 0}
    return await run_once(create_shell_worker(), **keys)


def assert_failed(done):
    assert done.listing.state == "FAILED", list(done.parts)
    assert (done.parent.state, done.parts) == ("FAILED", {})


@pytest.fixture(scope="module")
def postgres():
    """The variables with which psql reaches a server."""
    with running_postgres() as server:
        yield {"PGHOST": str(server.folder), "PGUSER": "tocsin", "PGDATABASE": "postgres"}


@pytest.fixture
def run_psql(postgres, tmp_path):
    (tmp_path / "customers.sql").write_text(SCRIPT)

    async def run(command, view, **env):
        statement = f"DROP VIEW IF EXISTS customer; CREATE VIEW customer AS SELECT {view}"
        words = [shutil.which("psql"), "-Xqc", statement]
        subprocess.run(words, env=postgres, check=True, capture_output=True)  # noqa: ASYNC221
        params = {"day": "today"}
        return await run_command(command, cwd=str(tmp_path), env=postgres | env, params=params)

    return run


@pytest.mark.parametrize("command", PSQL)
async def test_a_psql_recipe_lists_every_row(run_psql, command):
    done = await run_psql(command, f"n AS id, {SINCE}")
    assert list(done.parts) == IDS


@pytest.mark.parametrize("fault", BROKEN_VIEWS)
@pytest.mark.parametrize("command", PSQL)
async def test_a_psql_recipe_fails_with_its_query(run_psql, command, fault):
    timeout = {"PGOPTIONS": "-c statement_timeout=50"} if fault == "a timeout" else {}
    done = await run_psql(command, BROKEN_VIEWS[fault], **timeout)
    assert_failed(done)
    assert "ERROR" in done.error.message


@pytest.mark.parametrize("missing", [1, 3, 6])
@pytest.mark.parametrize("command", PSQL)
async def test_a_psql_recipe_fails_if_a_row_has_no_id(run_psql, command, missing):
    done = await run_psql(command, f"nullif(n, {missing}) AS id, {SINCE}")
    assert_failed(done)
    assert f"item {missing} is NULL" in done.error.message


@pytest.fixture(params=[*CURL, "parts_url"])
def run_request(request, site, tmp_path):
    """Runs a recipe, whose server answers with the given reply or with a list of the given IDs."""
    site.answers |= {"/sign-in": SIGN_IN, "/empty": reply(200)}

    async def with_curl(answer):
        if isinstance(answer, list):
            answer = reply(200, json.dumps([{"id": each} for each in answer]).encode())
        site.answers["/customers"] = answer
        command = request.param.replace("URL", f"{site.url}/customers")
        return await run_command(command, env={"no_proxy": "*"})

    async def with_url(answer):
        is_list = isinstance(answer, list)
        site.answers["/customers"] = reply(200, json.dumps(answer).encode()) if is_list else answer
        (job,) = (each for each in JOBS if "parts_url" in each)
        url = job["url"].replace("https://shop.example.com", site.url)
        worker = create_http_worker(policy=AddressPolicy(allow_private=True))
        path = job["parts_url"].partition("?")[0]
        return await run_once(worker, url=url, parts_url=path, min_parts=0)

    if request.param == "parts_url":
        return with_url
    if not (shutil.which("curl") and shutil.which("jq")):
        pytest.skip("curl or jq is not installed")
    return with_curl


@pytest.mark.parametrize("ids", [[], [1, 2], ["acme", 2**53 - 1]])
async def test_a_request_recipe_lists_every_item(run_request, ids):
    done = await run_request(ids)
    assert (done.parent.state, list(done.parts)) == ("SUCCEEDED", list(map(str, ids)))


@pytest.mark.parametrize("first", [2**53 + 1, 1234567890123456789])
async def test_a_request_recipe_never_rounds_an_id(run_request, request, first):
    done = await run_request([first, first + 1])
    if request.node.callspec.params["run_request"] == "parts_url":
        assert list(done.parts) == [str(first), str(first + 1)]
    else:
        assert "an ID is too large" in done.error.message


@pytest.mark.parametrize("fault", BROKEN_REPLIES)
async def test_a_request_recipe_fails_with_its_server(run_request, fault):
    assert_failed(await run_request(BROKEN_REPLIES[fault]))


@pytest.fixture
def example(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    yield importlib.import_module("nightly_billing")
    del sys.modules["nightly_billing"]


@pytest.mark.parametrize(
    ("view", "kind"),
    [
        ("SELECT 'acme' AS ib, '2020-01-01' AS since", "OperationalError"),
        ("SELECT 'acme' AS id, '2020-01-01' AS since WHERE 0", "parts-too-few"),
    ],
)
async def test_the_python_example_fails_with_its_query_or_without_rows(example, view, kind):
    with closing(sqlite3.connect("shop.db")) as db:
        db.execute(f"CREATE VIEW customer AS {view}")
    assert (await run_once(example.worker)).error.kind == kind
