"""The scenario in which each account's postings must reach a ledger once and in order."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing

from tocsin import Job, OverlapPolicy, Param, Trigger
from tocsin_node.verify.drill import Drill
from tocsin_node.verify.history import History
from tocsin_node.verify.target import Target
from tocsin_node.verify.worker import POST_HANDLER

JOB = "post"
ACCOUNTS = tuple(f"account-{number}" for number in range(200))
NUMBERS = range(20)
TOTAL = len(ACCOUNTS) * len(NUMBERS)
FAILING_SHARE = 0.05  # of the postings fail once, so that later ones could pass their retries
PATIENCE_S = 300.0


async def post_through_kills(drill: Drill, overlap: OverlapPolicy = OverlapPolicy.IN_ORDER) -> None:
    """Kills a leader while the triggers are sent, and then a worker and a leader at work."""
    job = Job(
        name=JOB,
        handler=POST_HANDLER,
        params=[Param("account"), Param("number", default=0), Param("fail", default=0)],
        concurrency_key="ledger-{{param.account}}",
        overlap_policy=overlap,
    )
    await drill.cluster.client.create_job(job)
    drill.say(f"sending {len(NUMBERS)} postings to each of {len(ACCOUNTS)} accounts")
    leader = await drill.cluster.leader()
    sending = asyncio.create_task(_send(drill, _triggers(drill)))
    try:
        await _until_stored(drill, leader)
        await _kill_leader(drill, leader)
        await sending
    finally:
        sending.cancel()
    await _until_posted(drill, TOTAL // 3)
    worker = drill.random.choice(drill.workers)
    drill.say(f"killing {worker}")
    drill.cluster.processes[worker].kill()
    await _until_posted(drill, TOTAL // 2)
    await _kill_leader(drill, await drill.cluster.leader())

    async def have_ended() -> bool:
        status = await drill.cluster.status(await drill.cluster.leader())
        return status is not None and not status.active_run_count

    await drill.cluster.until("every posting's run has ended", have_ended, PATIENCE_S, every_s=1)


def _triggers(drill: Drill) -> list[Trigger]:
    """The accounts take turns, so each one's postings are spread over all the batches."""
    triggers = []
    for number in NUMBERS:
        for account in ACCOUNTS:
            fail = int(drill.random.random() < FAILING_SHARE)
            params = {"account": account, "number": number, "fail": fail}
            triggers.append(Trigger(JOB, params=params))
    return triggers


async def _send(drill: Drill, triggers: Sequence[Trigger]) -> None:
    """Repeats the call under one request ID until it succeeds, as an application should."""

    async def is_sent() -> bool:
        runs = await drill.cluster.client.trigger_many(triggers, request_id="postings", check=False)
        drill.expect(not runs.refused, f"{len(runs.refused)} triggers were refused")
        return True

    await drill.cluster.until("every posting is triggered", is_sent)


async def _until_stored(drill: Drill, leader: str) -> None:
    async def has_runs() -> bool:
        status = await drill.cluster.status(leader)
        return status is not None and status.active_run_count > 0

    await drill.cluster.until("the first postings are stored", has_runs, every_s=0.01)


async def _kill_leader(drill: Drill, leader: str) -> None:
    drill.say(f"killing leader {leader}")
    await drill.cluster.kill_nodes([leader], down_s=1, kind="leader killed")


async def _until_posted(drill: Drill, count: int) -> None:
    with closing(Target(drill.cluster.target_file)) as target:

        async def is_reached() -> bool:
            return len(target.postings()) >= count

        what = f"the ledger has {count} postings"
        await drill.cluster.until(what, is_reached, PATIENCE_S, every_s=0.2)


def each_posted_once_in_order(drill: Drill, history: History) -> Iterator[str]:
    """Checks the ledger alone, and none of the cluster's records."""
    with closing(Target(drill.cluster.target_file)) as target:
        yield from wrong_accounts(target.postings())


def wrong_accounts(postings: Iterable[tuple[str, int]]) -> Iterator[str]:
    """A message for each account with a missing, repeated or misplaced posting."""
    numbers: dict[str, list[int]] = defaultdict(list)
    for account, number in postings:
        numbers[account].append(number)
    for account in ACCOUNTS:
        if numbers[account] != list(NUMBERS):
            yield f"{account} has the postings {numbers[account]}, expected 0 to {NUMBERS[-1]}"
