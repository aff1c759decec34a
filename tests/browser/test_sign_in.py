"""Chromium and the command line sign in to three real nodes, through `oidc-provider`."""

import asyncio
import contextlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.support.cluster import SETTINGS, ProcessCluster
from tests.support.web_cluster import with_web
from tocsin_node.config import load
from tocsin_node.security.provision import secure_in_place
from tocsin_node.verify.scratch import Scratch

HERE = Path(__file__).parent
ACCESS = """
namespaces: {billing: {queues: [billing]}}
bindings:
  teams: {issuer: corp, group: "team-{namespace}", roles: ["editor:{namespace}"]}
"""
ISSUERS = """issuers:
  - {{name: corp, url: "{}", audience: tocsin, private: true, contact: platform@example.com}}
"""
JWT = re.compile(rb"eyJ[\w-]{10,}\.eyJ")


@pytest.fixture
def cluster(tmp_path):
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], SETTINGS)
    scratch.config.write_text(with_web(scratch.config.read_text()))
    scratch.credentials = secure_in_place(scratch.config)
    urls = load(scratch.config, env={}).web_urls().values()
    command = ["node", HERE / "provider.mjs", HERE.parents[1] / ".tools/browser", *urls]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as provider:
        try:
            url = next(line.split()[-1] for line in provider.stdout if "listening at" in line)
            scratch.config.write_text(scratch.config.read_text() + ISSUERS.format(url))
            ProcessCluster(scratch).start()
            yield ProcessCluster(scratch)
        finally:
            provider.kill()
            scratch.stop()


class Person:
    """Runs commands in a home directory, without any other setting."""

    def __init__(self, home):
        home.mkdir()
        self.home = home

    @contextlib.asynccontextmanager
    async def running(self, *arguments, **variables):
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tocsin", *map(str, arguments), "--timeout", "60s"),
            cwd=self.home,
            env={"PATH": os.environ["PATH"], "HOME": str(self.home), **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        try:
            async with asyncio.timeout(120):
                yield process
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()

    async def run(self, *arguments, code=0):
        async with self.running(*arguments) as process:
            return await ended(process, code)


async def ended(process, code=0):
    output, errors = await process.communicate()
    assert process.returncode == code, errors
    return output.decode()


async def prompt(process, pattern):
    async for line in process.stderr:
        if found := re.search(pattern, line.decode()):
            return found.groups()
    raise AssertionError(f"the command ended without {pattern}")


async def test_people_sign_in_and_stay_signed_in_through_a_leader_kill(
    cluster, page, inspect, click, console_errors
):
    scratch, urls = cluster.scratch, load(cluster.scratch.config, env={}).web_urls()
    tmp_path = scratch.config.parent
    admin, bob, cy = (Person(tmp_path / name) for name in ("admin", "bob", "cy"))
    as_admin, visited = ("--credentials", scratch.credentials), []
    page.on("request", lambda request: visited.append(request.url))

    async def serving():
        return all("dashboard at" in scratch.tail(node, 200) for node in urls)

    async def agree(login):
        await page.locator("[name=login]").fill(login)
        await page.locator("[name=password]").fill("any")
        await click("Sign-in")
        await click("Continue")

    await cluster.until("every node serves the dashboard", serving)
    (admin.home / "access.yaml").write_text(ACCESS)
    await admin.run("access", "apply", "-f", "access.yaml", *as_admin)
    connection = tmp_path / "connection.json"
    connection.write_text(await admin.run("credentials", "connection", *as_admin))
    async with cluster.client() as client:
        leader = await cluster.leader(client)
    survivor = next(url for node, url in urls.items() if node != leader)

    await page.goto(urls[leader])
    await inspect("sign-in")
    await click("Sign in with corp", "link")
    await agree("dan+visitors")
    await expect(page.get_by_text("To get one, ask platform@example.com")).to_be_visible()
    await inspect("no-role")
    await page.context.clear_cookies()

    async with bob.running("login", connection, BROWSER="true") as login:
        await page.goto(*await prompt(login, r"^(http\S+)"))
        await agree("bob+team-billing")
        assert "as bob@example.com, with editor:billing" in await ended(login)
    await page.context.clear_cookies()

    async with cy.running("login", connection) as login:
        url, code = await prompt(login, r"Open (\S+) and enter the code (\S+)")
        await page.goto(url)
        await page.locator("[name=user_code]").fill(code)
        await click("Continue")
        await expect(page.get_by_text("Confirm Device")).to_be_visible()
        await click("Continue")
        await agree("cy+team-billing")
        assert "as cy@example.com" in await ended(login)
    await page.context.clear_cookies()

    await page.goto(urls[leader] + "/jobs")
    await click("Sign in with corp", "link")
    await agree("ann+team-billing")
    await expect(page.locator(".account")).to_contain_text("ann@example.com")
    assert page.url == urls[leader] + "/jobs"
    await page.goto(next(url for url in reversed(visited) if "/login/callback?" in url))
    await expect(page.get_by_role("alert")).to_contain_text("already used")

    await page.goto("about:blank")
    scratch.kill(leader)
    await bob.run("job", "create", "billing/report", "--queue", "billing", "--command", "true")
    session = json.loads(await cy.run("whoami", "-o", "json"))["session"]
    assert session["bindings"] == [{"binding": "teams", "roles": ["editor:billing"]}]

    async def shows_the_job():
        await page.goto(survivor + "/jobs")
        return "billing/report" in await page.content()

    await cluster.until("the dashboard shows the new job", shows_the_job)
    await expect(page.locator(".account")).to_contain_text("ann@example.com")

    # The new leader fetches the keys itself. The provider still knows ann.
    await bob.run("logout")
    await bob.run("job", "list", code=6)
    async with bob.running("login", BROWSER="true") as login:
        await page.goto(*await prompt(login, r"^(http\S+)"))
        await click("Continue")
        assert "as ann@example.com" in await ended(login)

    assert not JWT.search(" ".join(visited).encode())
    for path in tmp_path.rglob("*"):
        with contextlib.suppress(OSError):  # a directory, or a file that a node has replaced
            assert not JWT.search(path.read_bytes()), path
    console_errors[:] = [each for each in console_errors if not re.search("status of [45]03", each)]
