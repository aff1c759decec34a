"""On real processes and clocks, the edit of a job with very many timers delays no other job.

tests/features/test_following_failover.py checks the calls of the timers themselves.
"""

import time

import pytest

from tocsin import Trigger

pytestmark = pytest.mark.repeats
COUNT = 100_000
FAILOVER_S = 5
TICKER = """
import time
from tocsin import Worker

worker = Worker({config!r})

@worker.handler("tick")
def tick(ctx):
    with open({calls!r}, "a") as calls:
        print(ctx.nominal_time.timestamp(), time.time(), file=calls)

worker.run()
"""


async def test_a_job_that_fires_every_second_is_late_only_in_the_failover(three, tmp_path):
    scratch, calls = three.scratch, tmp_path / "calls"
    calls.touch()
    (tmp_path / "ticker.py").write_text(TICKER.format(config=str(scratch.config), calls=str(calls)))
    scratch.start("ticker", [str(tmp_path / "ticker.py")])

    def ticks():
        return [tuple(map(float, line.split())) for line in calls.read_text().splitlines()]

    async def tick_after(instant):
        async def has_ticked():
            return any(nominal > instant for nominal, _ in ticks())

        await three.until("the other job runs", has_ticked)

    async with three.client() as client:

        async def has_followed(number):
            return (await client.get_run(timers[number].name)).max_attempts == 7

        job = {"handler": "remind", "overlap": "allow"}
        await three.leader(client)
        await client.apply_job("mail/remind", **job, args={"wording": "old"})
        timers = await client.trigger_many(
            Trigger("mail/remind", args={"number": each}, delay=3_600 + each, key=f"k{each}")
            for each in range(COUNT)
        )
        await client.apply_job("ops/tick", handler="tick", every="1s", overlap="allow")
        await tick_after(time.time() + 1)
        leader, edited_at = await three.leader(client), time.time()
        await client.apply_job("mail/remind", **job, args={"wording": "new"}, max_attempts=7)
        await three.until("half have followed", lambda: has_followed(COUNT // 2))
        assert not await has_followed(COUNT - 1)
        killed_at = time.time()
        scratch.kill(leader)
        await three.until("all have followed", lambda: has_followed(COUNT - 1))
        ended_at = time.time()
        await tick_after(ended_at + 1)

    late_s = {nominal: at - nominal for nominal, at in ticks() if edited_at <= nominal <= ended_at}
    apart = [late_s[each] for each in late_s if not -1 <= each - killed_at <= FAILOVER_S]
    print(
        f"the update took {ended_at - edited_at:.1f} s; latest tick {max(apart):.2f} s, "
        f"or {max(late_s.values()):.2f} s with the failover"
    )
    assert len(late_s) == int(ended_at) - int(edited_at)
    assert max(apart) < 2
