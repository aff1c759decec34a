"""The output that the guides show is what the commands print, on a cluster with a virtual clock."""

import re
import sys

import pytest

from tests.docs.pages import block, blocks, is_excerpt
from tests.support.modules import new_module
from tests.support.team import Team
from tocsin import Job, Notify, Worker
from tocsin.testing import Cluster
from tocsin.workers._messages import Style, message_of


class Guide(Team):
    """Commands succeed without being executed, except in the runs that `failing` names."""

    page = ""

    async def serve(self, **options):
        async def shell(ctx, payload):
            if ctx.event:
                self.events.append(ctx.event)
            elif ctx.run in self.failing:
                raise RuntimeError("broken")
            return b""

        worker = Worker(**options)
        worker.add_handler("shell", shell, raw=True)
        await self.cluster.serve(worker)
        return worker

    def run_line(self, start, exit_code=0):
        """Runs the page's first command that starts with `tocsin START`, and returns its output."""
        lines = (line for each in blocks(f"docs/{self.page}") for line in each.text.splitlines())
        line = next(line for line in lines if line.startswith(f"tocsin {start}"))
        return self.tocsin(line.removeprefix("tocsin ").partition("  #")[0], None, exit_code).output

    def apply(self, part):
        self.tocsin("job apply -f -", block(self.page, part))

    def shows(self, printed):
        shown = [each.text for each in blocks(f"docs/{self.page}") if each.language == "text"]
        assert any(is_excerpt(text, printed) for text in shown), f"{self.page} lacks:\n{printed}"

    def check(self, start, exit_code=0):
        self.shows(self.run_line(start, exit_code))


@pytest.fixture
async def guide(request):
    async with Cluster.embedded(now="2026-11-01T00:30:00Z") as cluster:
        guide = Guide(cluster)
        guide.page = f"guide/{request.node.name.removeprefix('test_').replace('_', '-')}.md"
        await guide.serve()
        yield guide


async def test_pipelines(guide):
    guide.apply("# pipeline.yaml")
    guide.check("job preview")
    await guide.client.apply_job(Job(name="ops", handler="shell", notify=Notify(["BLOCKED"])))
    guide.failing.add("default/ingest/20261102T140000Z")
    await guide.cluster.advance("2026-11-03T08:30:00Z")
    guide.check("job grid")
    guide.check("job graph")
    guide.check("job repair")
    guide.failing.clear()
    guide.tocsin("job repair default/ --from 2026-11-01 --yes --no-wait")
    await guide.cluster.advance("1m")
    guide.check("job backfill")

    guide.page = "guide/notifications.md"
    (event,) = guide.events
    title, text, _ = message_of(event, "", Style(chars_max=2000))
    guide.shows(f"{title}\n{text}\n")


async def test_pausing(guide):
    guide.run_line("job create fetch")
    guide.run_line("job create write-db")
    guide.check("job pause fetch write-db --note")
    await guide.cluster.advance("2d")
    guide.check("job resume fetch write-db")

    guide.tocsin("job pause fetch")
    await guide.cluster.advance("2d")
    guide.tocsin("job update fetch --command 'echo corrected'")
    guide.shows(guide.tocsin("job resume fetch").output)


async def test_jobs(guide):
    guide.page = "reference/jobs.md"
    guide.shows("".join(map(guide.run_line, ["job create cleanup", "job update", "job list"])))
    files = block(guide.page, "# jobs/billing.yaml")
    guide.shows(guide.tocsin("job diff -f -", files, exit_code=9).output)

    guide.run_line("job create remind")
    guide.run_line("job trigger remind")
    guide.check("run get")


async def test_applications(guide, monkeypatch):
    shop = new_module("shop")
    monkeypatch.setitem(sys.modules, "shop", shop)
    monkeypatch.setattr(sys, "path", list(sys.path))  # A sync adds the current directory.
    exec(block(guide.page, "# shop.py"), vars(shop))  # noqa: S102
    guide.check("job sync")


async def test_crontab(guide):
    line, command = re.match(r"echo '(.*)' \| tocsin (.*)", block(guide.page, "echo")).groups()
    guide.shows(guide.tocsin(command, f"{line}\n").output)


async def test_deleting(guide):
    commands = block(guide.page, "job create remind").splitlines()
    printed = [guide.tocsin(line.removeprefix("tocsin ")).output for line in commands]
    guide.shows("".join(printed[-2:]))


async def test_schedules(guide):
    guide.page = "reference/schedules.md"
    guide.run_line("job create nightly")
    guide.check("job preview nightly")
    guide.check("job preview --cron '30 2")
    guide.run_line("job create payroll")
    guide.check("job preview payroll")


async def test_calendars(guide):
    guide.page = "reference/schedules.md"
    guide.tocsin("calendar apply -f -", block(guide.page, "# holidays.yaml"))
    guide.run_line("job create transfer")
    guide.check("job preview transfer")


async def test_history(guide):
    guide.run_line("job create billing/report")
    guide.failing.add("billing/report/20261112T070000Z")
    await guide.cluster.advance("28d")
    # The last column is a log index, which depends on how entries were batched.
    guide.shows(re.sub(r"(?m)[ \d]{3}$", "131", guide.run_line("job occurrences")))
    guide.check("job audit")
    guide.check("job repair")


async def test_parts(guide):
    options = {"queues": ["web"], "labels": {"role": "frontend"}}
    await guide.serve(host="web1", **options)
    gone = await guide.serve(host="web2", **options)
    await guide.cluster.advance(1)
    gone.abort()
    await guide.cluster.advance("1m")
    guide.check("host list")


async def test_parameters(guide):
    guide.apply("# export.yaml")
    guide.tocsin("job trigger export --param customer=acme --request-id acme")
    await guide.cluster.advance(1)
    guide.check("run get")
    guide.check("job trigger export --param format=xml", exit_code=2)


@pytest.mark.parametrize(
    ("command", "uses_current", "keeps_key"),
    [
        ("job repair a --from 2027-01-01 --yes --no-wait", True, True),
        ("run retry a", False, True),
        ("run retry a --current", True, True),
        ("job backfill a --from 2027-01-01 --again", True, False),
        ("job trigger a", True, False),
    ],
)
async def test_the_table_of_ways_to_run_again(command, uses_current, keeps_key):
    calls, worker = [], Worker()

    @worker.handler
    async def fail(ctx, version):
        calls.append((version, ctx.idempotency_key))
        raise RuntimeError("broken")

    async with Cluster.embedded(now="2027-01-01T06:00:00Z") as cluster:
        await cluster.serve(worker)
        tocsin = Team(cluster).tocsin
        job = "{job: a, cron: 0 7 * * *, handler: fail, max_attempts: 1, args: {version: old}}"
        tocsin("job apply -f -", job)
        await cluster.advance("2h")
        tocsin("job apply -f -", job.replace("old", "new"))
        tocsin(command)
        await cluster.advance("1m")
    (_, first_key), (version, key) = calls
    assert (version == "new", key == first_key) == (uses_current, keeps_key)
