"""`job reconcile` after a rollback, and what a deploy and a resume say about it."""

import json

import pytest

from tests.support.deploys import HOURLY, shop  # noqa: F401

# ruff: noqa: F811

pytestmark = pytest.mark.slow
ALLOW = {"overlap": "allow"}


async def roll_back(shop, stop="namespace pause shop --team"):
    """Leaves a waiting run of a removed job, and one of a changed job."""
    shop.deploy("bad", report={"cron": HOURLY}, purge={"cron": HOURLY, "latest_only": False})
    shop.tocsin(stop)
    await shop.cluster.advance("1h")
    return shop.deploy("good", report={"cron": HOURLY})


@pytest.mark.parametrize("scope", ["namespace {} shop --team", "queue {} default"])
async def test_the_step_that_a_rollback_names_keeps_the_bad_deploy_from_running(shop, scope):
    output = await roll_back(shop, scope.format("pause"))
    assert output.count("tocsin job reconcile") == 1
    assert "job delete" not in output
    shop.follow(output, "job reconcile")
    assert "warning" not in shop.tocsin(scope.format("resume"))
    await shop.cluster.advance(1)
    assert shop.seen() == [("report", "good", "")]
    assert "deleted" in shop.deploy("good", report={"cron": HOURLY})


@pytest.mark.parametrize("scope", ["namespace {} shop --team", "queue {} default"])
async def test_a_plain_resume_starts_nothing_of_the_bad_deploy(shop, scope):
    await roll_back(shop, scope.format("pause"))
    assert (
        shop.tocsin("job reconcile shop/ --dry-run") == "shop/purge: removed; would cancel 1 run\n"
    )
    assert "shop/purge: stays paused" in shop.tocsin(scope.format("resume"))
    await shop.cluster.advance(1)
    assert shop.seen() == [("report", "good", "")]


async def test_it_asks_at_a_terminal_before_it_cancels(shop, monkeypatch):
    await roll_back(shop)
    monkeypatch.setattr("tocsin.cli._plan.on_terminal", lambda: True)
    declined = shop.tocsin("job reconcile shop/", "n\n", code=130)
    assert "plan: shop/purge: removed; would cancel 1 run" in declined
    assert "cancelled 1 run" in shop.tocsin("job reconcile shop/ --yes")


async def test_a_script_reads_the_plan_as_json(shop):
    shop.deploy("bad", other={}, remind={})
    timer = await shop.client.trigger("shop/remind", delay="1h")
    shop.stop()
    shop.deploy("good", other={})
    plan = json.loads(shop.tocsin("job reconcile shop/ --dry-run -o json"))
    (job,) = plan["jobs"]
    assert (plan["dryRun"], plan["jobCount"], job["job"]) == (True, 1, "shop/remind")
    assert job["held"] == {timer.name: "it is a timer of a removed job"}


async def test_the_advice_of_a_resume_saves_the_runs_that_still_wait(runs_keep_definitions, shop):
    shop.deploy("bad", remind={})
    await shop.client.trigger("shop/remind", delay="1h")
    shop.stop()
    shop.deploy("good", remind={})
    shop.follow(await shop.resume())
    await shop.cluster.advance("1h")
    assert shop.seen() == [("remind", "good", "")]


@pytest.mark.parametrize("overlap", ["allow", "queue_all", "per_key"])
async def test_timers_retries_and_snoozes_keep_their_keys_arguments_and_times(
    runs_keep_definitions, shop, overlap
):
    shop.deploy("bad", remind=ALLOW)
    keys = {}
    for who, delay in ("fails", None), ("snoozes", None), ("later", "1h"):
        run = await shop.client.trigger("shop/remind", args={"who": who}, key=who, delay=delay)
        keys[who] = run.idempotency_key
    await shop.cluster.advance(1)
    shop.stop()
    shop.deploy("good", remind={"overlap": overlap})
    for _ in range(2):
        (job,) = (await shop.client.reconcile_runs("shop", request_id="once")).jobs
        assert (job.changed_count, job.held_count) == (3, 0)
    await shop.resume()
    assert shop.seen() == [("remind", "good", "fails")]
    await shop.cluster.advance("1h")
    assert shop.seen() == [("remind", "good", who) for who in sorted(keys)]
    assert {call.who: call.context.idempotency_key for call in shop.calls} == keys
    assert [call.context.attempt for call in shop.calls] == [2, 1, 1]
    assert not any(call.context.checkpoint for call in shop.calls)


async def test_the_parts_of_a_started_run_are_updated_or_held(shop):
    shop.deploy("bad", report={"parts": 3}, purge={"parts": 3})
    shop.stop()
    for job in "report", "purge":
        await shop.client.trigger(f"shop/{job}", args={"who": "ann"})
    await shop.cluster.advance(1)
    shop.deploy("good", report={"parts": 3})
    assert "report" not in shop.tocsin("job reconcile shop/")
    await shop.resume()
    assert shop.seen() == [("report", "good", "ann")] * 3


async def test_the_timers_of_a_removed_job_wait_for_its_corrected_definition(shop):
    shop.deploy("bad", other={}, remind={})
    timer = await shop.client.trigger("shop/remind", args={"who": "ann"}, delay=5)
    shop.stop()
    await shop.cluster.advance(10)
    shop.deploy("good", other={})
    assert timer.name in shop.tocsin("job reconcile shop/")
    assert "shop/remind: stays paused" in await shop.resume()
    assert shop.seen() == []
    shop.deploy("fixed", other={}, remind={})
    await shop.cluster.advance(1)
    assert shop.seen() == [("remind", "fixed", "ann")]


@pytest.mark.parametrize(
    ("who", "good", "reason"),
    [
        ("lingers", {}, "it is running"),
        ("fails", {"max_attempts": 1}, "all the attempts"),
        ("fails", {"parts": 2}, "parts or hosts"),
        ("fails", {"params": {"who": {"choices": ["a"], "default": "a"}}}, "does not fit"),
    ],
)
async def test_a_run_that_cannot_be_updated_is_held_and_named(
    runs_keep_definitions, shop, who, good, reason
):
    shop.deploy("bad", remind={})
    await shop.client.trigger("shop/remind", args={"who": who})
    await shop.cluster.advance(1)
    shop.stop()
    await shop.cluster.advance(2)
    shop.deploy("good", remind=good)
    output = shop.tocsin("job reconcile shop/", code=1)
    assert reason in output
    await shop.resume()
    assert shop.seen() == []
    shop.follow(output)
    await shop.client.trigger("shop/remind", delay=1)
    await shop.cluster.advance(60)
    assert {call.version for call in shop.calls} == {"good"}


async def test_outside_a_pause_a_running_attempt_holds_no_job(runs_keep_definitions, shop):
    shop.deploy("bad", remind=ALLOW)
    await shop.client.trigger("shop/remind", args={"who": "lingers"})
    await shop.client.trigger("shop/remind", args={"who": "ann"}, delay=10)
    await shop.cluster.advance(1)
    shop.deploy("good", remind=ALLOW)
    assert "updated 1 run; cannot change 1 run" in shop.tocsin("job reconcile shop/", code=1)
    await shop.cluster.advance(10)
    assert ("remind", "good", "ann") in shop.seen()


async def test_an_earlier_hold_neither_exempts_such_a_run_nor_ends_by_itself(
    runs_keep_definitions, shop
):
    shop.deploy("bad", remind={})
    shop.tocsin("job pause shop/remind --hold --until 2027-01-01T00:30:30Z")
    await shop.client.trigger("shop/remind", args={"who": "fails"}, ignore_pause=True)
    await shop.cluster.advance(1)
    shop.stop()
    shop.deploy("good", remind={"max_attempts": 1})
    shop.tocsin("job reconcile shop/remind", code=1)
    await shop.resume()
    assert shop.seen() == []
    assert "as an earlier deploy left them" in shop.tocsin("job resume shop/remind")


async def test_a_rollback_says_how_to_hold_a_removed_job_that_a_person_paused(shop):
    shop.deploy("bad", other={}, purge={})
    shop.stop()
    await shop.client.trigger("shop/purge")
    shop.tocsin("job pause --schedule-only shop/purge")
    shop.follow(shop.deploy("good", other={}), "job pause")
    await shop.resume()
    assert shop.seen() == []


async def test_a_wrong_name_is_an_error(shop):
    shop.deploy("good", other={})
    assert "no unfinished run" in shop.tocsin("job reconcile shop/")
    for name, code in ("shp/", 3), ("shop", 3), ("shop/none", 3), ("/", 2), ("'A b/'", 2):
        shop.tocsin(f"job reconcile {name}", code=code)
