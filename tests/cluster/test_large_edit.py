"""A job with very many timers is edited while its leader is killed, on real processes and clocks.

tests/features/test_following_failover.py is the small version. Its clock waits for all due work, so
only this test can see a late run.
"""

import asyncio
import time
from collections import Counter
from datetime import UTC, datetime

import pytest

from tocsin import Trigger

pytestmark = pytest.mark.repeats
COUNT = 100_000
SETTING_S = 100  # to set the timers, also on a busy machine
SPREAD_S = 150
FAILOVER_S = 5
WORKER = """
import time
from tocsin import Worker

worker, calls = Worker({config!r}, slots=256), open({calls!r}, "w", buffering=1)

@worker.handler({handler!r})
async def record(ctx, number=0, wording="-"):
    due, key = ctx.due_time.timestamp(), ctx.idempotency_key
    print(due, time.time() - due, number, wording, ctx.max_attempts, key, file=calls)

worker.run()
"""


def serve(scratch, folder, handler):
    """Starts a worker. Returns a function that reads its calls: due time, lateness and words."""
    calls, program = folder / f"{handler}.calls", folder / f"{handler}.py"
    calls.touch()
    program.write_text(WORKER.format(config=str(scratch.config), calls=str(calls), handler=handler))
    scratch.start(handler, [str(program)])

    def read():
        lines = map(str.split, calls.read_text().splitlines())
        return [(float(due), float(late_s), words) for due, late_s, *words in lines]

    return read


async def test_each_timer_runs_once_and_another_job_is_late_only_in_the_failover(three, tmp_path):
    read_timers, read_ticks = (serve(three.scratch, tmp_path, name) for name in ("remind", "tick"))
    async with three.client() as client:

        def due(number):
            return datetime.fromtimestamp(first_due + number * SPREAD_S // COUNT, UTC)

        async def has_followed(number):
            return (await client.get_run(timers[number].name)).max_attempts == 7

        async def all_have_ended():
            return not (await client.get_job("mail/remind")).active_run_count

        job = {"handler": "remind", "overlap": "allow"}
        await three.leader(client)
        await client.apply_job("mail/remind", **job, args={"wording": "old"})
        first_due = int(time.time()) + SETTING_S
        timers = await client.trigger_many(
            Trigger("mail/remind", args={"number": each}, at=due(each), key=f"k{each}")
            for each in range(COUNT)
        )
        assert time.time() < first_due - 5, "setting the timers took too long"
        uid = (await client.get_run(timers[0].name)).idempotency_key.partition("#")[2]
        await client.apply_job("ops/tick", handler="tick", every="1s", overlap="allow")
        leader = await three.leader(client)
        await asyncio.sleep(first_due - 2 - time.time())  # They come due during the update.
        edited_at = time.time()
        await client.apply_job("mail/remind", **job, args={"wording": "new"}, max_attempts=7)
        await three.until("half have followed", lambda: has_followed(COUNT // 2))
        assert not await has_followed(COUNT - 1)
        killed_at = time.time()
        three.scratch.kill(leader)
        await three.until("all have followed", lambda: has_followed(COUNT - 1))
        update_s = time.time() - edited_at
        assert (await client.get_by_key("mail/remind", f"k{COUNT - 1}")).name == timers[-1].name
        await asyncio.sleep(first_due + SPREAD_S - time.time())
        await three.until("all timers have run", all_have_ended)

    def latest_s(calls):
        return max(late_s for at, late_s, _ in calls if not -1 <= at - killed_at <= FAILOVER_S)

    calls, ticks = read_timers(), [each for each in read_ticks() if each[0] >= edited_at]
    print(
        f"the update took {update_s:.1f} s; latest timer {latest_s(calls):.2f} s and tick "
        f"{latest_s(ticks):.2f} s; in the failover, {max(each[1] for each in calls):.2f} s and "
        f"{max(each[1] for each in ticks):.2f} s"
    )
    assert Counter((at, *words) for at, _, words in calls) == Counter(
        (due(number).timestamp(), str(number), "new", "7", f"{timer.name}#{uid}")
        for number, timer in enumerate(timers)
    )
    assert min(late_s for _, late_s, _ in calls) >= 0
    assert sorted(at for at, _, _ in ticks) == [ticks[0][0] + each for each in range(len(ticks))]
    assert len(ticks) >= SPREAD_S
    assert latest_s(ticks) < 2
    assert latest_s(calls) < 2
