"""The recipes of the guide to limits and order, judged by the calls that they make."""

from types import SimpleNamespace

import pytest

from tests.docs.pages import block
from tests.support.team import Team
from tocsin import Job, Notify, Permanent, Worker
from tocsin.testing import Cluster

PAGE = "guide/limits.md"


@pytest.fixture
async def team():
    async with Cluster.embedded() as cluster:
        yield Team(cluster)


async def declared(team, name, **names):
    """Runs the block that declares the job `name`, and returns its function."""
    worker = names["worker"] = Worker(app="guide")
    exec(block(PAGE, f"def {name}("), names)  # noqa: S102
    await team.cluster.serve(worker)
    await worker.sync_async()
    return names[name]


async def test_a_failed_run_holds_its_key_until_it_is_repaired(team):
    worker, posted, broken = Worker(app="ledger"), [], {500}

    @worker.job(params=["account"], concurrency_key="a-{{param.account}}", overlap="in_order")
    def post(account: str, cents: int):
        if cents in broken:
            raise Permanent("refused")
        posted.append(cents)

    await team.cluster.serve(worker)
    await worker.sync_async()
    failed = await post.trigger_async("acme", 500)
    await post.trigger_async("acme", -200)
    await team.cluster.advance("1m")
    assert posted == []
    assert failed.name.rpartition("/")[2] in team.tocsin("job list --undone -o json").output
    broken.clear()
    team.tocsin("job repair post --yes --no-wait")
    await team.cluster.advance("1m")
    assert posted == [500, -200]


@pytest.mark.parametrize(
    ("command", "expected"), [("reschedule RUN --now", [500, -200]), ("cancel RUN", [-200])]
)
async def test_a_key_waits_for_its_retrying_run(team, command, expected):
    posted, broken, events = {"acme": [], "globex": []}, {500}, []

    def to_bank(account, cents):
        if cents in broken:
            raise ConnectionError("refused")
        posted[account].append(cents)

    alerts = Worker()
    alerts.add_handler("alert", lambda ctx: events.append(ctx.event.kind))
    await team.cluster.serve(alerts)
    await team.client.apply_job(Job(name="ops", handler="alert", notify=Notify(["BLOCKED"])))
    worker = Worker(app="ledger")

    @worker.job(params=["account"], concurrency_key="a-{{param.account}}", overlap="in_order")
    def post(account: str, cents: int):
        to_bank(account, cents)

    await team.cluster.serve(worker)
    await worker.sync_async()
    first = await post.trigger_async("acme", 500)
    second = await post.trigger_async("acme", -200)
    for cents in range(6):
        await post.trigger_async("globex", cents)
        await team.cluster.advance("10m")
    assert posted == {"acme": [], "globex": list(range(6))}
    assert events == ["BLOCKED"]
    assert first.name in team.tocsin(f"run get {second.name}").output

    broken.clear()
    team.tocsin(f"run {command.replace('RUN', first.name)}")
    await team.cluster.advance("1s")
    assert posted["acme"] == expected


async def test_each_shop_has_its_own_rate(team):
    pushed = []

    def put(shop, product):
        pushed.append(shop)
        return SimpleNamespace(status_code=200, raise_for_status=lambda: None)

    push = await declared(team, "push", shops=SimpleNamespace(put=put))
    await team.client.trigger_many([push.prepare(shop, 1) for shop in "ab" * 8])
    await team.cluster.advance(0.95)
    assert sorted(pushed) == ["a"] * 5 + ["b"] * 5


async def test_a_snooze_slows_down_only_its_own_key(team):
    pushed, refusals = [], [429] * 5  # more than the job has attempts

    def put(shop, product):
        code = refusals.pop() if shop == "slow" and refusals else 200
        if code == 200:
            pushed.append((shop, product))
        return SimpleNamespace(status_code=code, raise_for_status=lambda: None)

    push = await declared(team, "push", shops=SimpleNamespace(put=put))
    for shop in "slow", "fast":
        for product in 1, 2:
            await push.trigger_async(shop, product)
    await team.cluster.advance("5m")
    assert pushed == [("fast", 1), ("fast", 2), ("slow", 1), ("slow", 2)]
