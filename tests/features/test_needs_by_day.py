"""`match: day` pairs runs by local date, also on the days when the clocks change."""

from datetime import UTC, datetime, timedelta
from itertools import product
from zoneinfo import ZoneInfo

import pytest

from tests.support.pipeline import Pipeline
from tocsin import Need
from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster

ZONE = "America/New_York"
CHANGES = [datetime.fromisoformat(day) for day in ("2027-03-14", "2027-11-07")]


def local(day, hour=0):
    return (day + timedelta(hours=hour)).replace(tzinfo=ZoneInfo(ZONE)).astimezone(UTC)


async def pipeline(cluster, need, load="0 4 * * *"):
    p = Pipeline(cluster)
    await p.serve()
    await p.job("load", load, zone=ZONE)
    await p.job("report", "0 0 * * *", need, zone=ZONE)
    return p


@pytest.mark.parametrize("change", CHANGES)
async def test_each_run_needs_the_load_of_its_local_day(change):
    crons = "0 0 * * *", "30 1 * * *", "59 23 * * *", "0 */6 * * *"
    async with Cluster.embedded(now=local(change, -49)) as cluster:
        p = await pipeline(cluster, "load")
        for cron, offset in product(crons, (timedelta(days=n) for n in (-1, 0, 1))):
            await p.job("report", cron, Need("load", match="day", offset=offset), zone=ZONE)
            for fire in (await p.client.preview("report", count=14)).fires:
                day = datetime.fromisoformat(fire.local_time[:10]) + offset
                (needed,) = fire.needs
                assert (needed.from_time, needed.count) == (local(day, 4), 1), (cron, offset, fire)


@pytest.mark.parametrize("change", CHANGES)
async def test_a_report_waits_for_its_day_and_is_rerun_with_it(change):
    async with Cluster.embedded(now=local(change, -25)) as cluster:
        p = await pipeline(cluster, Need("load", match="day"))
        await cluster.advance(local(change, 30))
        days = [change + timedelta(days=n) for n in (-1, 0, 1)]
        pairs = [
            [f"load {local(day, 4):%d %H:%M}", f"report {local(day):%d %H:%M}"] for day in days
        ]
        assert p.ran == [name for pair in pairs for name in pair]
        for day, pair in zip(days, pairs, strict=True):
            _, below = (await p.client.job_graph("load", local(day, 4))).nodes
            assert (below.from_time, below.count) == (local(day), 1)
            above, _ = (await p.client.job_graph("report", local(day))).nodes
            assert (above.from_time, above.count) == (local(day, 4), 1)
            p.ran.clear()
            await p.client.backfill(
                "load", local(day, 4), local(day, 4), again=True, downstream=True
            )
            await cluster.advance(10)
            assert p.ran == pair


@pytest.mark.parametrize(("change", "count"), [(CHANGES[0], 23), (CHANGES[1], 25)])
async def test_a_day_has_all_its_hours(change, count):
    async with Cluster.embedded(now=local(change, -1)) as cluster:
        p = await pipeline(cluster, Need("load", match="day"), load="0 * * * *")
        ((needed,),) = (fire.needs for fire in (await p.client.preview("report", count=1)).fires)
        assert (needed.from_time, needed.to_time) == (local(change), local(change, 23))
        assert needed.count == count


async def test_an_offset_must_be_whole_days():
    async with Cluster.embedded() as cluster:
        with pytest.raises(InvalidArgument, match="whole days"):
            await pipeline(cluster, Need("load", match="day", offset=timedelta(hours=4)))
