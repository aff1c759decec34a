"""Many failures are listed as a count for each cause, with their arguments."""

import asyncio

import pytest

from tests.support.team import Team
from tocsin import Job, Permanent, Trigger, Worker
from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster
from tocsin_node.service.problems import by_cause
from tocsin_node.service.problems.error_patterns import line_of, pattern_of


@pytest.fixture
async def shop(caplog):
    caplog.set_level("CRITICAL", "tocsin.worker")
    async with Cluster.embedded() as cluster:
        shop, worker = Team(cluster), Worker(slots=50, capture_logging=False)
        shop.error, shop.shipped = "order {order} has no address", []

        @worker.handler
        async def ship(ctx, order=0, customer="", error=""):
            if message := error or shop.error:
                raise Permanent(message.format(order=order, customer=customer, part=ctx.part))
            shop.shipped.append(order)

        await cluster.serve(worker)
        await shop.client.apply_job(Job(name="ship", handler="ship", overlap_policy="ALLOW"))
        yield shop


async def fail(shop, arguments):
    await shop.client.trigger_many([Trigger("ship", args=each) for each in arguments])
    await shop.cluster.advance(2)


def orders(numbers, **more):
    return [{"order": number, **more} for number in numbers]


async def causes(shop):
    (row,) = await shop.client.list_undone(group_above=5)
    return [(each.error, each.run_count or each.part_count) for each in row.by_cause.causes]


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("order 17 is not valid", "order 1800 is not valid"),
        ("no invoice INV-2041.", "no invoice INV-7."),
        ("timed out after 1.5s", "timed out after 30s"),
        ("job 3f2b8c1e-9a4d-4c6b-8e21-aa10b2c3d4e5", "job deadbeef-face-4bad-acde-facadedecade"),
        ("commit deadbeef", "commit 3ebed76f"),
        ("No such customer: 'cus_NffrFeUfNVxHib'", "No such customer: 'cus_9s6XKzkNRiz8i3'"),
        ("ana@example.com bounced", "bo.li+x@mail.example bounced"),
        ("GET https://a.example/orders/17?try=1", "GET https://a.example/orders/9?try=2"),
        ("cannot reach 10.0.0.1:5432", "cannot reach 10.0.3.17:5433"),
        ("exit code 1\nloading\nrow 5 is bad", "exit code 1\nrow 77 is bad\n"),
    ],
)
def test_errors_that_differ_in_an_id_or_number_are_one_cause(one, other):
    assert pattern_of(line_of(one)) == pattern_of(line_of(other))


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("order 17 is not valid", "order 17 is not paid"),
        ("KeyError: 'address'", "KeyError: 'user_name'"),
        ("ConnectionResetError", "ConnectionRefusedError"),
        ("exit code 1\ndisk full", "exit code 1\npermission denied"),
    ],
)
def test_errors_with_other_words_are_other_causes(one, other):
    assert pattern_of(line_of(one)) != pattern_of(line_of(other))


async def test_the_command_counts_each_cause_and_its_advice_finishes_the_work(shop):
    await fail(shop, orders(range(21)))
    await fail(shop, orders([90, 91], error="the \x1b[2Jbank\u202e is down"))
    done = shop.tocsin("job list --undone")
    lines = [" ".join(line.split()) for line in done.stdout.splitlines()]
    assert lines[1] == "default/ship 23 runs - failed; the causes follow"
    assert lines[4] == "21 runs: Permanent: order * has no address"
    assert all('{"order":' in line for line in lines[5:8])
    assert lines[8] == r"2 runs: Permanent: the \x1b[2Jbank\u202e is down"
    assert "to finish it: tocsin job repair default/ship\n" in done.stderr

    wide = shop.tocsin("job list default/ship --undone -o wide").stdout
    assert [wide.count(f'{{"order":{order}}}') for order in range(21)] == [1] * 21
    assert len(shop.tocsin("job list --undone -o name").stdout.split()) == 23

    shop.error = ""
    shop.tocsin("job repair default/ship --no-wait")
    await shop.cluster.advance(5)
    assert sorted(shop.shipped) == list(range(21))
    assert shop.tocsin("job list --undone").stdout.count('{"order":9') == 2


async def test_a_name_from_the_input_is_an_id_unless_all_messages_have_it(shop):
    customers = [{"customer": name} for name in ("acme", "globex", "hooli", "initech")]
    await fail(shop, [each | {"error": "{customer} has no card"} for each in customers])
    await fail(shop, [each | {"error": "the API of acme is down"} for each in customers[:3]])
    assert await causes(shop) == [("* has no card", 4), ("the API of acme is down", 3)]


async def test_counts_follow_each_change_and_read_a_message_once(shop, monkeypatch):
    await fail(shop, orders(range(8)))
    assert await causes(shop) == [("order * has no address", 8)]
    first, second, *_ = await shop.client.list_undone()
    await shop.client.dismiss("ship", run=first.run)
    shop.error = "out of stock"
    await shop.client.repair_undone("default/ship", run=second.run)
    await shop.cluster.advance(2)
    reads, read = [], by_cause._Tally._read
    monkeypatch.setattr(by_cause._Tally, "_read", lambda *given: reads.append(1) or read(*given))
    assert await causes(shop) == [("order * has no address", 6), ("out of stock", 1)]
    assert len(reads) == 1


async def test_a_request_that_runs_out_of_time_leaves_its_work_to_the_next(shop, monkeypatch):
    await fail(shop, orders(range(8)))
    reads, read = [], by_cause._Tally._read

    def interrupted(tally, run):
        reads.append(run.name)
        if len(reads) == 6:
            raise asyncio.CancelledError
        return read(tally, run)

    monkeypatch.setattr(by_cause._Tally, "_read", interrupted)
    with pytest.raises(asyncio.CancelledError):
        await shop.client.list_undone(group_above=5)
    assert await causes(shop) == [("order * has no address", 8)]
    assert len(reads) == 8 + 1


async def test_rare_causes_are_counted_together(shop):
    await fail(shop, [{"error": f"bad {letter}x"} for letter in "aaghijklmnopq"])
    (row,) = await shop.client.list_undone(group_above=5)
    found = row.by_cause
    assert (row.count, found.causes[0].error, len(found.causes)) == (13, "bad ax", 10)
    assert (found.other_cause_count, found.other_count) == (2, 2)
    assert len(await shop.client.list_undone(group_above=13)) == 13
    with pytest.raises(InvalidArgument, match="group_above"):
        await shop.client.list_undone(group_above=1_001)


async def test_the_parts_of_one_run_and_of_many_are_counted_by_cause(shop):
    parts = ["acme", "globex", "hooli", "initech", "stark", "wayne"]
    await shop.client.apply_job(
        Job(name="ship", handler="ship", parts=parts, overlap_policy="ALLOW")
    )
    shop.error = "{part} has no card"
    await fail(shop, orders([1]))
    (row,) = await shop.client.list_undone(group_above=5)
    assert (row.arguments, row.part_count) == ('{"order":1}', 6)
    assert await causes(shop) == [("* has no card", 6)]
    await shop.client.dismiss("ship", run=row.run, part="acme")
    await fail(shop, orders(range(2, 7), error="the bank is down"))
    assert await causes(shop) == [("the bank is down", 30), ("* has no card", 5)]


async def test_failed_times_are_counted_even_if_their_runs_are_evicted(shop):
    await shop.client.apply_job(
        "ship", handler="ship", cron="* * * * *", latest_only=False, keep_runs=2
    )
    await shop.cluster.advance("9m")
    rows = await shop.client.list_undone()
    assert len(rows) > 5
    assert sum(count for _, count in await causes(shop)) == len(rows)


async def test_due_timers_without_a_worker_are_all_counted(shop):
    await shop.client.apply_job(Job(name="remind", handler="absent"))
    for number, delay in enumerate(["1m", "2m", "3m", "4m", "9d"]):
        await shop.client.trigger("remind", key=f"order-{number}", delay=delay)
    await shop.cluster.advance("5h")
    (row,) = await shop.client.list_undone()
    assert (row.key, row.waiting_count) == ("order-0", 3)
    assert "3 runs wait behind it" in shop.tocsin("job list --undone").stdout
