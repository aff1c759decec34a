"""Jobs that are declared only while a Flask factory runs, as those of blueprints are."""

import pytest
from flask import Flask, current_app

from tests.support import team as teams
from tocsin import Worker
from tocsin.errors import ConfigError, SyncError

team = teams.team


def shop(calls):
    worker = Worker(app="shop")

    def create_app():
        @worker.job(every="1m")
        def invoices():
            calls.append(current_app.name)

        return Flask("shop")

    worker.use_flask(create_app)
    return worker


@pytest.mark.parametrize("is_same_process", [False, True])
async def test_such_a_job_is_stored_and_runs(team, is_same_process):
    calls = []
    worker = shop(calls)
    assert worker.sync(team.cluster.sync_client()).created == ("default/invoices",)
    await team.cluster.serve(worker if is_same_process else shop(calls))
    await team.cluster.advance(90)
    assert calls == ["shop"]


async def test_a_sync_whose_factory_fails_warns_and_removes_nothing(team):
    client = team.cluster.sync_client()
    shop([]).sync(client)
    worker = Worker(app="shop")
    worker.job("tidy", handler="tidy")(lambda: None)
    worker.use_flask(lambda: {}["DATABASE_URL"])
    with pytest.raises(SyncError, match="DATABASE_URL"):
        worker.sync(client, fail_on_warning=True)
    report = worker.sync(client)
    assert (report.created, report.deleted) == (("default/tidy",), ())
    assert "the Flask factory failed" in str(report)


async def test_a_factory_may_itself_sync(team):
    worker, client = Worker(app="shop"), team.cluster.sync_client()
    worker.job("tidy", handler="tidy")(lambda: None)

    def create_app():
        assert worker.sync(client).warnings == ()
        return Flask("shop")

    worker.use_flask(create_app)
    create_app()
    assert client.get_job("tidy").handler == "tidy"


async def test_a_factory_that_needs_an_argument_is_explained():
    worker = Worker(app="shop")
    worker.use_flask(lambda import_name: Flask(import_name.lower()))
    with pytest.raises(ConfigError, match=r"without arguments .*'import_name'"):
        await worker.serve()
