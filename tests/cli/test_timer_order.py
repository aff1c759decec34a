"""Listing timers by due time."""

import random
from datetime import timedelta

import pytest

from tocsin import InvalidArgument
from tocsin.client import _runs
from tocsin_node.core.store import sorted_ints


async def listed(team, *args):
    return [run.key async for run in team.client.list_runs(*args, sort="due")]


async def test_pages_follow_moved_replaced_and_cancelled_timers(team, monkeypatch):
    monkeypatch.setattr(_runs, "PAGE_SIZE", 2)
    client, runs = team.client, {}
    for job in "a", "other/b":
        await client.apply_job(job, handler="h")
        await client.trigger(job, key="now")
    for key in "531426":
        job = "a" if int(key) % 2 else "other/b"
        runs[key] = (await client.trigger(job, key=key, delay=f"{key}h")).name
    assert await listed(team) == await listed(team, "", "*") == list("123456")
    await client.reschedule_run(runs["5"], delay="1m")
    await client.trigger("a", key="1", delay="9h")
    await client.cancel_runs([runs["4"]])
    await team.cluster.advance(120)
    assert await listed(team) == list("52361")
    assert await listed(team, "other") == list("26")
    done = team.tocsin("run list a --sort due --limit 2 -o name")
    assert done.stdout.split() == [runs["5"], runs["3"]]
    assert "the next 2" in done.stderr


async def test_a_page_reads_few_timers(team, monkeypatch):
    await team.client.apply_job("a", handler="h")
    for hours in range(100, 0, -1):
        await team.client.trigger("a", key=str(hours), delay=f"{hours}h")
    seeks, after = [], sorted_ints.NamedInts.after
    monkeypatch.setattr(sorted_ints.NamedInts, "after", lambda *a: seeks.append(a) or after(*a))
    monkeypatch.setattr(_runs, "PAGE_SIZE", 3)
    team.tocsin("run list a --sort due --limit 2")
    start, end = (team.cluster.now + timedelta(hours=each) for each in (49.5, 51.5))
    assert await listed(team, "", f"due>{start:%FT%TZ} due<{end:%FT%TZ}") == ["50", "51"]
    assert await listed(team, "", "key=70") == ["70"]
    assert len(seeks) == 7


async def test_the_order_is_refused_where_it_would_mislead(team):
    with pytest.raises(InvalidArgument, match="only timers"):
        await listed(team, "", "state=FAILED")
    with pytest.raises(InvalidArgument, match="only to list"):
        await team.client.cancel_matching(filter="sort=due")
    with pytest.raises(InvalidArgument, match="sort=due"):
        await anext(team.client.list_runs(sort="name"))


@pytest.mark.parametrize("seed", range(3))
def test_the_index_agrees_with_a_list(seed, monkeypatch):
    monkeypatch.setattr(sorted_ints, "CHUNK_SIZE", 2)
    rng, index, items = random.Random(seed), sorted_ints.NamedInts(), []
    for _ in range(2_000):
        item = rng.randrange(8), str(rng.random())
        if items and rng.random() < 0.48:
            index.remove(*items.pop(rng.randrange(len(items))))
        else:
            items.append(item)
            index.add(*item)
        assert index.after(item) == min((each for each in items if each > item), default=None)
        assert index.count_above(item[0]) == sum(value > item[0] for value, _ in items)
