"""A declared job's `trigger_many`, judged by the calls of its function."""

from datetime import date

import pytest

from tocsin import Worker
from tocsin.errors import BatchError
from tocsin.testing import Cluster


@pytest.fixture
async def cluster():
    async with Cluster.embedded() as cluster:
        yield cluster


@pytest.fixture
def calls():
    return []


@pytest.fixture
async def mail(cluster, calls):
    worker = Worker(app="shop")

    @worker.job
    async def mail(to: int, day: date = date.min) -> None:
        calls.append((to, day))

    await cluster.serve(worker)
    await worker.sync_async()
    return mail


async def test_each_call_gets_a_run_with_the_options_of_using(cluster, mail, calls):
    day = date(2027, 3, 1)
    runs = await mail.using(delay="1h").trigger_many_async({"to": n, "day": day} for n in range(3))
    await cluster.advance("59m")
    assert (len(runs), calls) == (3, [])
    await cluster.advance("2m")
    assert sorted(calls) == [(n, day) for n in range(3)]


async def test_a_prepared_call_has_its_own_options(cluster, mail, calls):
    timers = (mail.using(key=f"k{n}", delay="1h").prepare(n) for n in range(3))
    await mail.using(cluster.client).trigger_many_async(timers)
    assert await mail.cancel_async("k1") == 1
    await cluster.advance("2h")
    assert sorted(to for to, _ in calls) == [0, 2]


async def test_a_request_id_makes_the_whole_call_safe_to_repeat(cluster, mail, calls):
    for _ in range(2):
        mail.using(request_id="campaign").trigger_many([{"to": 1}, {"to": 2}, mail.prepare(3)])
    await cluster.advance(1)
    assert sorted(to for to, _ in calls) == [1, 2, 3]


async def test_nothing_is_sent_if_one_call_is_wrong(cluster, mail):
    @Worker(app="shop").job
    def other(to: int) -> None: ...

    for wrong, kind, problem in (
        ({"to": "seven"}, ValueError, "argument 'to'"),
        ({"too": 7}, TypeError, "too"),
        (7, TypeError, "got int, expected a mapping"),
        (other.prepare(7), ValueError, "a trigger of other is not one of default/mail"),
        (mail.using(delay="400d").prepare(7), ValueError, "delay must be from 0 to 366 days"),
    ):
        with pytest.raises(kind, match=rf"calls\[1\]: .*{problem}"):
            mail.trigger_many([{"to": 1}, wrong])
    with pytest.raises(ValueError, match="each trigger would replace the one before it"):
        mail.using(key="k").trigger_many([{"to": 1}, {"to": 2}])
    with pytest.raises(TypeError, match="has its own options; give it delay there"):
        mail.using(delay="1h").trigger_many([mail.prepare(1)])
    with pytest.raises(TypeError, match="needs trigger_many_async"):
        mail.using(cluster.client).trigger_many([{"to": 1}])
    assert mail.trigger_many([]) == []
    assert await cluster.runs("mail") == []


async def test_a_job_that_was_not_synced_raises(cluster):
    @Worker(app="shop").job
    def unknown(to: int) -> None: ...

    with pytest.raises(BatchError, match="unknown"):
        await unknown.using(cluster.client).trigger_many_async([{"to": 1}])
