"""A number in an option or a job file reaches its handler unchanged, or is refused."""

import re
import shlex
from decimal import Decimal

import pytest
from click.testing import CliRunner

from tocsin import Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster

LONG = "12345678901234567.89"


def tocsin(cluster, line, exit_code=0):
    settings = Settings(open_client=lambda _: cluster.sync_client())
    result = CliRunner().invoke(cli, shlex.split(line), obj=settings)
    assert result.exit_code == exit_code, result.output
    return result


@pytest.fixture
async def cluster():
    async with Cluster.embedded(now="2027-03-10T00:00:00Z") as cluster:
        cluster.amounts = []
        worker = Worker(app="shop")

        @worker.job
        async def refund(amount: Decimal):
            cluster.amounts.append(amount)

        await worker.sync_async(cluster.client)
        await cluster.serve(worker)
        tocsin(cluster, "job create rate --handler h --param share:number=1")
        yield cluster


async def test_the_advice_for_a_long_number_delivers_it(cluster):
    refused = tocsin(cluster, f"job trigger refund --arg amount={LONG}", exit_code=2)
    option = re.search(r"--arg '.*?'", refused.stderr)[0]
    tocsin(cluster, f"job trigger refund {option}")
    await cluster.advance(1)
    assert cluster.amounts == [Decimal(LONG)]


@pytest.mark.parametrize("text", ["19.99", "0.10", "1e3", "0.30000000000000004", str(2**70)])
async def test_a_number_that_arrives_equal_is_accepted(cluster, text):
    tocsin(cluster, f"job trigger refund --arg amount={text}")
    await cluster.advance(1)
    assert cluster.amounts == [Decimal(text)]


@pytest.mark.parametrize(
    "line",
    [
        "job trigger refund --arg amount=1e-999",
        "job trigger refund --arg amount=1e999",
        "job trigger refund --arg amount=1e-99999999999999999999999",
        f"job trigger refund --arg amount=[{LONG}]",
        f"""job trigger refund --payload '{{"amount": {LONG}}}'""",
        f"""job create new --handler h --payload '{{"amount": {LONG}}}'""",
        f"""job update rate --payload '{{"amount": {LONG}}}'""",
        f"job trigger rate --param share={LONG}",
        "job trigger rate --param share=12345678901234567891",
        f"job create new --handler h --param share:number={LONG}",
    ],
)
async def test_every_option_refuses_a_number_that_would_change(cluster, line):
    refused = tocsin(cluster, line, exit_code=2)
    assert "would arrive as" in refused.stderr


@pytest.mark.parametrize("key", ["args", "params"])
async def test_a_job_file_is_refused_too(cluster, tmp_path, key):
    file = tmp_path / "job.yaml"
    file.write_text(f"job: new\nhandler: h\n{key}: {{amount: {LONG}}}\n")
    refused = tocsin(cluster, f"job apply -f {file}", exit_code=2)
    assert "would arrive as" in refused.stderr
    file.write_text(file.read_text().replace(LONG, f'"{LONG}"'))
    tocsin(cluster, f"job apply -f {file}")
