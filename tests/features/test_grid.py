"""The grid of a job's parts or hosts by run."""

from tests.features.test_fan_out import HOURLY, START, serve
from tocsin import Job, Permanent
from tocsin.testing import Cluster
from tocsin.v1 import overview_pb2


async def handler(ctx):
    if ctx.part == "57":
        raise Permanent("no")


async def grid(c):
    request = overview_pb2.GetChildGridRequest(name="j")
    found = await c.client._pool.call(lambda s: s.overview.GetChildGrid, request, within=30)
    rows = {row.name: [cell.state for cell in row.cells] for row in found.rows}
    return rows, found.omitted_count


async def test_a_failed_part_is_kept_when_there_are_too_many():
    async with Cluster.embedded(now=START) as c:
        await serve(c, handler, slots=16)
        await c.client.apply_job(Job(name="j", handler="h", schedules=HOURLY, parts=60))
        assert await grid(c) == ({}, 0)
        await c.advance("1h")
        rows, omitted = await grid(c)
        assert (list(rows), omitted) == ([*map(str, range(49)), "57"], 10)
        assert (rows["0"], rows["57"]) == (["succeeded"], ["failed"])


async def test_a_new_host_has_no_cell_in_earlier_runs():
    async with Cluster.embedded(now=START) as c:
        await c.client.apply_job(Job(name="j", handler="h", schedules=HOURLY, each_host=True))
        for host in ("web-10", "web-2"):
            await serve(c, handler, host)
            await c.advance("1h")
        rows, _ = await grid(c)
        assert list(rows.items()) == [("web-2", ["", "succeeded"]), ("web-10", ["succeeded"] * 2)]
