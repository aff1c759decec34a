"""Jobs that use Flask-SQLAlchemy, whose session belongs to the application context."""

import contextvars
import importlib
import sqlite3
import sys
from contextlib import closing

import flask
import pytest

from tests.support.async_waiting import until
from tocsin import RunState, Worker
from tocsin.errors import ConfigError
from tocsin.testing import Cluster

JOBS = """
import asyncio, functools, threading
from flask import current_app
from flask_sqlalchemy import SQLAlchemy
from tocsin import Worker

db = SQLAlchemy()
worker = Worker(app="shop", job_defaults={"max_attempts": 1, "overlap": "allow"})
added, proceed = threading.Event(), threading.Event()

class Row(db.Model):
    text = db.Column(db.String, primary_key=True)

def add(text):
    db.session.add(Row(text=text))
    if text == "fails":
        raise ValueError(text)

@worker.job
def plain(text: str):
    add(text)
    if text == "slow":
        added.set()
        assert proceed.wait(60)
    db.session.commit()

async def store(text: str):
    add(text)
    await asyncio.sleep(0)
    if text == "slow":
        added.set()
        assert await asyncio.to_thread(proceed.wait, 60)
    db.session.commit()

worker.job("async")(store)

@worker.job
def wrapped(text: str):
    return store(text)

@worker.job
def untidy(text: str):
    add(text)
    current_app.app_context().push()
    add("inner")

def isolated(ctx, text):
    plain(text)
"""
WEB = """
from flask import Flask
from flask_jobs import db

def create_app():
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{app.root_path}/shop.db"
    db.init_app(app)
    made.append(app)
    return app

made = []
app = create_app()
"""


class Shop:
    def __init__(self, cluster):
        self.cluster = cluster
        self.jobs, self.web = map(importlib.import_module, ("flask_jobs", "flask_web"))
        self.app, self.db, self.worker = self.web.app, self.jobs.db, self.jobs.worker
        with self.app.app_context():
            self.db.create_all()

    async def serve(self, how):
        if how != "inherited":
            self.worker.use_flask(self.web.create_app if how == "factory" else self.app)
        if how in ("inherited", "both"):
            with self.app.app_context():
                await self.cluster.serve(self.worker)
        else:
            await self.cluster.serve(self.worker)
        await self.worker.sync_async()

    async def start(self, job, text):
        return await self.cluster.client.trigger(job, args={"text": text})

    async def ended(self, run):
        async def has_ended():
            return (await self.cluster.client.get_run(run.name)).state in ENDS

        await until(has_ended, every_s=0.02)
        return await self.cluster.client.get_run(run.name)

    async def run(self, job, text):
        return await self.ended(await self.start(job, text))

    def rows(self):
        with closing(sqlite3.connect(f"{self.app.root_path}/shop.db")) as connection:
            return sorted(text for (text,) in connection.execute("select text from row"))

    def open_sessions(self):
        return len(self.db.session.registry.registry)


ENDS = RunState.SUCCEEDED, RunState.FAILED


@pytest.fixture
async def shop(tmp_path, monkeypatch):
    (tmp_path / "flask_jobs.py").write_text(JOBS)
    (tmp_path / "flask_web.py").write_text(WEB)
    monkeypatch.syspath_prepend(tmp_path)
    async with Cluster.embedded() as cluster:
        shop = Shop(cluster)
        yield shop
        shop.jobs.proceed.set()
    del sys.modules["flask_jobs"], sys.modules["flask_web"]
    for app in shop.web.made:
        app.teardown_appcontext_funcs.clear()
        with app.app_context():
            shop.db.engine.dispose()


@pytest.mark.parametrize("how", ["app", "factory", "inherited", "both"])
@pytest.mark.parametrize("job", ["plain", "async", "wrapped"])
async def test_a_failed_attempts_row_is_not_stored_by_the_next(shop, job, how, caplog):
    await shop.serve(how)
    assert (await shop.run(job, "fails")).state is RunState.FAILED
    await shop.run(job, "good")
    assert (shop.rows(), shop.open_sessions()) == (["good"], 0)
    assert len(shop.web.made) == (2 if how == "factory" else 1)
    assert "hook failed" not in caplog.text


@pytest.mark.parametrize("how", ["app", "inherited"])
@pytest.mark.parametrize("job", ["plain", "async"])
async def test_an_attempt_that_ends_does_not_discard_anothers_row(shop, job, how):
    shop.worker.after_attempt(lambda ctx, error: shop.db.session.remove())
    await shop.serve(how)
    slow = await shop.start(job, "slow")
    await until(shop.jobs.added.is_set)
    await shop.run(job, "fails")
    shop.jobs.proceed.set()
    assert (await shop.ended(slow)).state is RunState.SUCCEEDED
    assert shop.rows() == ["slow"]


async def test_the_context_surrounds_the_hooks_and_its_teardown_gets_the_error(shop):
    seen = []
    shop.worker.before_attempt(lambda ctx: flask.g.setdefault("run", ctx.run))
    shop.worker.after_attempt(lambda ctx, error: seen.append(flask.g.run))
    shop.app.teardown_appcontext(lambda error: seen.append(repr(error)))
    await shop.serve("app")
    first, second = await shop.run("plain", "good"), await shop.run("plain", "fails")
    assert seen == [first.name, "None", second.name, "ValueError('fails')"]


async def test_a_context_that_a_handler_leaves_pushed_is_closed(shop):
    await shop.serve("app")
    assert (await shop.run("untidy", "outer")).state is RunState.SUCCEEDED
    assert shop.open_sessions() == 0


async def test_a_teardown_that_raises_leaves_no_session_behind(shop, caplog):
    shop.app.teardown_appcontext(lambda error: 1 / 0)
    await shop.serve("app")
    await shop.run("plain", "fails")
    assert shop.open_sessions() == 0
    assert "ZeroDivisionError" in caplog.text


async def isolate(shop):
    shop.worker.add_handler("isolated", shop.jobs.isolated, executor="process")
    await shop.cluster.client.apply_job("isolated", handler="isolated", max_attempts=1)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["app", "factory"])
async def test_a_process_gets_the_application_from_another_module(shop, how):
    await isolate(shop)
    await shop.serve(how)
    run = await shop.run("isolated", "good")
    assert shop.rows() == ["good"], run


@pytest.mark.slow
async def test_a_process_names_an_application_that_its_import_does_not_create(shop):
    await isolate(shop)
    shop.app = shop.web.late = shop.web.create_app()  # as under `if __name__ == "__main__"`
    await shop.serve("app")
    assert "importing flask_web does not create" in repr(await shop.run("isolated", "good"))


async def test_an_application_that_no_process_can_import_is_refused_at_the_start(shop):
    await isolate(shop)
    shop.app = shop.web.create_app()
    with pytest.raises(ValueError, match="pass use_flask a factory"):
        await shop.serve("app")


@pytest.mark.parametrize("held", ["flask.g", "a request", "database objects"])
async def test_attempts_never_share_an_inherited_context_that_holds_something(shop, held):
    row = shop.jobs.Row(text="settings")
    with shop.app.test_request_context() if held == "a request" else shop.app.app_context():
        if held == "flask.g":
            flask.g.tenant = "eu"
        elif held == "database objects":
            shop.db.session.add(row)
        with pytest.raises(ConfigError, match=f"{held}.*use_flask"):
            await shop.cluster.serve(shop.worker)
        await shop.serve("app")
        await shop.run("plain", "fails")
        await shop.run("plain", "good")
    assert shop.rows() == ["good"]


async def test_attempts_do_not_inherit_a_session_in_a_context_variable(shop, caplog):
    variable, seen = contextvars.ContextVar("database"), []
    shop.worker.before_attempt(lambda ctx: seen.append(variable.get(None)))
    with closing(sqlite3.connect(":memory:")) as connection:
        token = variable.set(connection)
        await shop.serve("app")
        variable.reset(token)
        await shop.run("plain", "good")
    assert seen == [None]
    assert "the Connection in the context variable database" in caplog.text


async def test_the_current_app_proxy_stands_for_its_application(shop):
    with shop.app.app_context():
        shop.worker.use_flask(flask.current_app)
    await shop.cluster.serve(shop.worker)
    await shop.worker.sync_async()
    await shop.run("plain", "good")
    assert shop.rows() == ["good"]


async def test_anything_but_an_application_is_refused(shop):
    for wrong in ("web:app", None, flask.Blueprint("shop", __name__)):
        with pytest.raises(TypeError, match="a Flask application"):
            Worker().use_flask(wrong)
    shop.worker.use_flask(lambda: None)
    with pytest.raises(TypeError, match="got None"):
        await shop.cluster.serve(shop.worker)
