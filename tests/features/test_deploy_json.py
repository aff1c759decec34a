"""With `-o json`, the warnings of deploys, gaps and resumes leave stdout readable by a script."""

import json
import shlex
import sys
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tests.support.deploys import HOURLY, shop  # noqa: F401
from tocsin import Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings

# ruff: noqa: F811

pytestmark = pytest.mark.slow


def read(shop, line, stdin=None):
    """Returns the exit code, the JSON if there is any, and stderr."""
    settings = Settings(open_client=lambda _: shop.cluster.sync_client())
    words = shlex.split(f"{line} -o json")
    done = CliRunner().invoke(cli, words, stdin, obj=settings, catch_exceptions=False)
    return done.exit_code, json.loads(done.stdout or "null"), done.stderr


@pytest.mark.parametrize("command", ["apply -f -", "diff -f -", "sync json_shop:worker"])
async def test_a_deploy_with_a_warning(shop, monkeypatch, command):
    worker = Worker(app="shop", namespace="shop")
    worker.job("a", handler="work", cron=HOURLY)(lambda: None)
    monkeypatch.setitem(sys.modules, "json_shop", SimpleNamespace(worker=worker))
    document = json.dumps({"job": "shop/a", "handler": "work", "cron": HOURLY})
    shop.stop()
    code, _, errors = read(shop, f"job {command} --fail-on-warning", document)
    assert code == 1
    assert "is paused" in errors
    assert read(shop, "job list")[1] == []
    _, result, errors = read(shop, f"job {command}", document)
    assert "shop/a" in str(result)
    assert "is paused" in f"{result}{errors}"


async def test_a_gap(shop):
    shop.deploy("good", backup={"cron": HOURLY})
    shop.deploy("good", other={})
    await shop.cluster.advance("3h")
    shop.deploy("good", backup={"cron": HOURLY})
    code, (audit,), _ = read(shop, "job audit shop/backup")
    assert (code, int(audit["gapCount"])) == (0, 3)
    code, plan, _ = read(shop, "job repair shop/backup --from 2027-01-01")
    (step,) = plan["steps"]
    assert (code, step["action"], "3 times" in step["reason"]) == (0, "leave", True)


@pytest.mark.parametrize("scope", ["job {} shop/a", "namespace {} shop", "queue {} default"])
async def test_a_resume_with_outdated_runs(shop, scope):
    shop.deploy("bad", a={"cron": "* * * * *", "queue": "default", "handler": "unserved"})
    await shop.cluster.advance("2m")
    shop.tocsin(scope.format("pause"))
    shop.deploy("good", a={})
    resume = scope.format("resume")
    if scope.startswith("namespace"):
        code, result, errors = read(shop, resume)
        assert (code, result, "tocsin job reconcile shop/" in errors) == (4, None, True)
        resume += " --force"
    code, result, errors = read(shop, resume)
    assert (code, result["name"]) == (0, scope.split()[-1])
    assert "as an earlier deploy left them" in errors


async def test_a_run_whose_worker_cannot_list_its_parts_yet(shop):
    shop.deploy("good", a={"parts": {"listed": True}})
    run = await shop.client.trigger("shop/a")
    await shop.cluster.advance(1)
    code, result, _ = read(shop, f"run get {run.name}")
    assert (code, result["children"]["listing"]) == (0, True)
    assert "they may have older code" in shop.tocsin(f"run get {run.name}@_list")
