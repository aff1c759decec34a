"""A rolling deploy changes a task's handler, queue and arguments, with real nodes and workers."""

import asyncio
import signal
from collections import Counter

from tocsin import Trigger

APPLICATION = """
import sys, time
from tocsin import Worker

worker = Worker({config!r}, app="shop", queues={queues!r}, slots=2)

@worker.job("shop/receipt", queue={queue!r}, overlap="allow", max_attempts=1, args={args!r})
def {function}({parameters}):
    time.sleep(0.05)
    with open({calls!r}, "a") as calls:
        print(order, {release!r}, file=calls)

worker.sync()
worker.run()
"""
# The second release changes the handler, the queue and the arguments. The third changes only the
# arguments, so that the workers of the second are offered runs which they cannot take.
RELEASES = {
    "first": ("mail", "receipt", "order: int", {}),
    "second": ("post", "send_receipt", "order: int, language: str", {"language": "en"}),
    "third": ("post", "send_receipt", "order: int, locale: str", {"locale": "en_GB"}),
}


async def test_no_run_is_lost_or_doubled(three, tmp_path):
    scratch, calls = three.scratch, tmp_path / "calls"
    calls.touch()
    orders = []

    def start(release):
        queue, function, parameters, args = RELEASES[release]
        names = {"config": str(scratch.config), "calls": str(calls), "release": release}
        options = {"queue": queue, "queues": [queue], "args": args}
        text = APPLICATION.format(**names, **options, function=function, parameters=parameters)
        (tmp_path / f"{release}.py").write_text(text)
        scratch.start(release, [str(tmp_path / f"{release}.py")])

    def done():
        return [line.split() for line in calls.read_text().splitlines()]

    async with three.client() as client:

        async def order(count, **options):
            numbers = range(len(orders), len(orders) + count)
            orders.extend(numbers)
            await client.trigger_many(
                Trigger("shop/receipt", args={"order": number}, **options) for number in numbers
            )

        async def is_deployed():
            return bool([job async for job in client.list_jobs()])

        async def order_until_served_by(release):
            async def has_served():
                await order(5)
                await asyncio.sleep(0.1)
                return any(each == release for _, each in done())

            await three.until(f"the {release} release serves", has_served)

        async def all_have_ended():
            return not (await client.get_job("shop/receipt")).active_run_count

        await three.leader(client)
        start("first")
        await three.until("the job is deployed", is_deployed)
        await order_until_served_by("first")
        await order(10, delay="1h")
        timed = orders[-10:]
        timers = [
            run async for run in client.list_runs("shop/receipt") if run.due_time > run.create_time
        ]
        for release in "second", "third":
            start(release)
            await order_until_served_by(release)
        for timer in timers:
            await client.reschedule_run(timer.name, delay=0)
        await order(20)
        await three.until("all runs have ended", all_have_ended)
        assert scratch.dead() == {}, "the old workers have served throughout"
        assert list(await client.list_undone()) == []
        runs = [run async for run in client.list_runs("shop/receipt")]
    for release in RELEASES:
        scratch.signal(release, signal.SIGTERM)
    assert Counter(int(number) for number, _ in done()) == Counter(orders)
    assert len(timers) == 10
    assert {release for number, release in done() if int(number) in timed} == {"third"}
    errors = [each.error for run in runs for each in run.attempts if each.error]
    refusals = sum(error.kind == "arguments-invalid" for error in errors)
    assert refusals, "an old worker was offered runs of the new definition"
    print(f"calls: {Counter(release for _, release in done())}; refusals: {refusals}")
