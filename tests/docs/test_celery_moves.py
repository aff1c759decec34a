"""Runs the Celery guide's chain, chord and fan-out, and judges them by their effects."""

import pytest

from tests.docs.pages import block
from tocsin import Context, Worker
from tocsin.testing import Cluster

WITHIN_S = 20


@pytest.fixture
async def cluster():
    async with Cluster.embedded() as cluster:
        yield cluster


async def deployed(cluster, part, **helpers):
    """Declares and serves the jobs of the guide's block that has `part`. Returns its names."""
    worker = Worker(app="shop")
    names = {"__name__": __name__, "worker": worker, "Context": Context, **helpers}
    exec(block("guide/celery.md", part), names)  # noqa: S102 - the manual's own code
    await cluster.serve(worker)
    await worker.sync_async()
    return names


async def result_of_chain(job, *args):
    run = await job.trigger_async(*args)
    return (await run.wait_async(WITHIN_S, check=True, downstream=True)).result_json


async def test_the_chain_publishes_each_pass(cluster):
    published = []
    app = await deployed(
        cluster, "def thumbnail", resize="/thumbs/{}.png".format, publish=published.append
    )
    for _ in range(2):
        assert await result_of_chain(app["thumbnail"], 7) == 7
        await cluster.advance("1h")
    assert published == ["/thumbs/7.png"] * 2


def test_a_step_is_tested_alone():
    published = []
    names = {"__name__": __name__, "worker": Worker(app="shop"), "Context": Context}
    names["publish"] = published.append
    for part in "def thumbnail", "UpstreamRun(":
        exec(block("guide/celery.md", part), names)  # noqa: S102 - the manual's own code
    assert published == ["/thumbs/7.png"]


async def test_a_group_mails_each_address(cluster):
    addresses, sent = ["ann@example.com", "bob@example.com"], []
    app = await deployed(
        cluster,
        "def campaign",
        audience=lambda campaign_id: addresses,
        send_mail=lambda address, key: sent.append(address),
    )
    exec(block("guide/celery.md", "mail.trigger_many"), app)  # noqa: S102 - the manual's own code
    await cluster.advance("1m")
    assert sorted(sent) == addresses


async def test_the_chord_totals_each_book(cluster):
    totals = []
    app = await deployed(
        cluster,
        "def total",
        page_ids=lambda book_id: list(range(1, book_id + 1)),
        count_words=lambda page: 100 * page,
        save_total=lambda *total: totals.append(total),
    )
    assert [await result_of_chain(app["count"], book) for book in (3, 2)] == [600, 300]
    assert totals == [(3, 600), (2, 300)]


async def test_a_retried_campaign_mails_each_address_once_and_an_urgent_mail_passes(cluster):
    addresses, attempts, sent = [f"{number}@example.com" for number in range(30)], [], {}

    def audience(campaign_id):
        attempts.append(campaign_id)
        yield from addresses[:10]
        if len(attempts) == 1:
            raise ConnectionError("the database has gone")
        yield from addresses[10:]

    def send_mail(address, key):
        sent.setdefault(key, (address, cluster.now))

    app = await deployed(cluster, "def campaign", audience=audience, send_mail=send_mail)
    await app["campaign"].trigger_async(1)
    await cluster.advance(0.25)
    before = len(sent)
    exec(block("guide/celery.md", "urgent@example.com"), app)  # noqa: S102 - as above
    await cluster.advance("1m")

    mailed, times = zip(*sent.values(), strict=True)
    assert (attempts, sorted(mailed)) == ([1, 1], sorted([*addresses, "urgent@example.com"]))
    assert mailed.index("urgent@example.com") == before < 10
    assert all(
        (late - early).total_seconds() >= 1 for early, late in zip(times, times[10:], strict=False)
    )
