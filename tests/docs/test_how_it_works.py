"""The answers in how-it-works.md hold, and their links lead to the code and tests they name."""

import re
from datetime import UTC, datetime

import pytest

from tests.docs.pages import ROOT, block
from tests.support.team import Team
from tocsin import Context, Worker
from tocsin.testing import Cluster

PAGE = "how-it-works.md"


def test_each_answer_links_to_the_definitions_of_its_code_and_tests():
    answers = (ROOT / "docs" / PAGE).read_text().split("\n### ")[1:]
    assert len(answers) == 5
    for answer in answers:
        links = re.findall(r"\[`(\w+)`\]\(\.\./(\S+\.py)\)", answer)
        assert {path.partition("/")[0] for _, path in links} >= {"node", "tests"}
        for name, path in links:
            assert re.search(rf"(def|class) {name}\b", (ROOT / path).read_text()), (name, path)


@pytest.mark.parametrize("death", ["01:59:58", "01:59:59.999", "02:00:00"])
async def test_the_report_runs_once_whenever_the_leader_dies(death):
    calls = []
    worker = Worker()

    @worker.handler
    async def report(ctx: Context):
        calls.append(ctx.nominal_time)

    async with Cluster.embedded(nodes=3, now="2027-03-01T01:59:00Z") as cluster:
        await cluster.serve(worker)
        await cluster.client.apply_job("billing/report", handler="report", cron="0 2 * * *")
        await cluster.advance(f"2027-03-01T{death}Z")
        await cluster.kill_leader()
        await cluster.advance("2m")
    assert calls == [datetime(2027, 3, 1, 2, tzinfo=UTC)]


async def test_the_preview_of_the_skipped_hour():
    command = block(PAGE, "job preview").removeprefix("tocsin ")
    async with Cluster.embedded(now="2027-03-01T00:00:00Z") as cluster:
        assert Team(cluster).tocsin(command).output == block(PAGE, "CLOCK CHANGE")
