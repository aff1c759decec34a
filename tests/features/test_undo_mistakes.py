"""What a team is told when it repeats, skips or mistypes a step of undoing a deploy."""

import pytest

from tests.support.deploys import HOURLY, shop  # noqa: F401
from tocsin import Client
from tocsin.errors import NotAllowed

# ruff: noqa: F811

pytestmark = pytest.mark.slow
REPAIR = "job repair shop/ --from 2027-01-01 --dry-run"


@pytest.mark.parametrize("view", [REPAIR, "job audit shop/", "job grid shop/ --by hour"])
async def test_no_repair_is_advised_for_a_job_that_was_rolled_back_twice(shop, view):
    purge = {"cron": HOURLY, "latest_only": False}
    shop.deploy("bad", other={}, purge=purge)
    shop.deploy("good", other={})
    await shop.cluster.advance("3h")
    shop.deploy("bad", other={}, purge=purge)
    await shop.client.trigger("shop/purge", delay="1d")
    shop.deploy("good", other={})
    output = shop.tocsin(view)
    assert "3 times" in output
    assert "--gap" not in output
    shop.deploy("good", other={}, purge=purge)
    shop.follow(shop.tocsin(view), "job repair")
    await shop.cluster.advance(5)
    assert shop.seen() == [("purge", "good", "")] * 3


@pytest.mark.parametrize("other", [{"cron": HOURLY}, {}], ids=["one of two", "the only schedule"])
async def test_a_repair_leaves_out_a_removed_job_that_was_idle_at_the_reconcile(shop, other):
    purge = {"cron": HOURLY, "max_attempts": 1, "args": {"version": "bad", "who": "lingers"}}
    shop.deploy("bad", other=other, purge=purge)
    await shop.cluster.advance("30m5s")
    shop.stop()
    shop.deploy("good", other=other)
    await shop.cluster.advance(60)
    shop.tocsin("job reconcile shop/")
    await shop.resume()
    output = shop.tocsin(REPAIR)
    assert "shop/: nothing to run" in output
    assert "a deploy has removed the job" in output


async def test_a_rollback_that_fails_on_warnings_says_how_to_deploy_during_the_pause(shop):
    shop.stop()
    output = shop.tocsin("job apply -f - --fail-on-warning", "{job: shop/a, handler: work}", code=1)
    assert "deploy once without that option" in output


async def test_a_namespace_can_be_stopped_by_its_name_with_a_slash(shop):
    shop.deploy("good", other={})
    shop.tocsin("namespace pause shop/ --team")
    await shop.client.trigger("shop/other")
    await shop.cluster.advance(5)
    assert shop.seen() == []
    assert "paused" in shop.tocsin("namespace get shop/")
    shop.tocsin("namespace resume shop/ --team")
    await shop.cluster.advance(5)
    assert shop.seen() == [("other", "good", "")]


async def test_a_team_that_leaves_out_the_slash_gets_a_suggestion(shop, monkeypatch):
    def deny(*_, **__):
        raise NotAllowed("no", reason="PERMISSION_DENIED", metadata={"role": "operator:default"})

    shop.deploy("good", other={})
    monkeypatch.setattr(Client, "reconcile_runs", deny)
    assert "for the namespace, write shop/" in shop.tocsin("job reconcile shop", code=6)
