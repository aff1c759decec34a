"""A timer whose change still waits in Django's outbox, on real PostgreSQL and a secured node.

The process that made each change has died and no relay runs, so only the worker can find it.
"""

import contextlib
import itertools

import psycopg
import pytest

from tests.support.django_site import postgres_database, running_site
from tests.support.postgres import running_postgres
from tocsin import After

JOBS = """
OPTIONS = {"max_attempts": 1, "attempt_timeout": "8s"}

@worker.job(**OPTIONS)
def on_thread(ctx, text: str):
    record("timer", ctx.key, text)

@worker.job(**OPTIONS)
async def on_loop(ctx, text: str):
    record("timer", ctx.key, text)

@worker.job(executor="process", max_attempts=1)
def in_process(ctx, text: str):
    record("timer", ctx.key, text)

@worker.job(parts=2, **OPTIONS)
def in_parts(ctx, text: str):
    record("timer", ctx.key, text)
"""
KINDS = "on_thread", "on_loop", "in_process", "in_parts"
MOVE = "{job}.using(key=key, delay='1h').trigger('new')"
CANCEL = "{job}.cancel(key)"
BACKDATE = """
UPDATE tocsin_outbox SET create_time = create_time - %s::interval
WHERE id = (SELECT max(id) FROM tocsin_outbox)
"""
REFUSED = "SELECT id FROM tocsin_outbox WHERE error != ''"

_numbers = itertools.count()


@pytest.fixture(scope="module")
def server():
    with running_postgres() as server:
        with connect(server) as db:
            db.execute("CREATE DATABASE other")
        yield server


@pytest.fixture(scope="module")
def site(server, tmp_path_factory):
    databases = {"default": postgres_database(server), "other": postgres_database(server, "other")}
    with running_site(tmp_path_factory.mktemp("site"), databases) as site:
        with (site.folder / "shop/jobs.py").open("a") as jobs:
            jobs.write(JOBS)
        for alias in databases:
            site.manage("migrate", "--database", alias)
        site.manage("tocsin_sync")
        for job in KINDS:
            site.admin.apply_job(
                f"shop/after_{job}", handler="none", queue="shop", after=[After(f"shop/{job}")]
            )
        with site.paused_relay():
            site.start_worker()
            yield site


@pytest.fixture(scope="module")
def web(site):
    with site.web() as web:
        yield web


def connect(server, database="postgres"):
    return psycopg.connect(host=server.folder, user="tocsin", dbname=database, autocommit=True)


class Timer:
    """A timer that is due, and that the pause of its job holds until `release`."""

    def __init__(self, site, web, job, options=""):
        self.site, self.web, self.job = site, web, job
        self.key = f"cart-{next(_numbers)}."
        site.admin.pause_job(f"shop/{job}")
        self.code = f"{job}.using(key={self.key!r}, delay='1ms', {options}).trigger('old')"
        self.name = web.run(f"print({self.code}.name)")

    def change(self, code, *, database="default", is_before_due=True):
        """Commits a change and leaves its row, as a process does that dies at the commit."""
        age = "2 minutes" if is_before_due else "0"
        self.web.run(f"""
            key = {self.key!r}
            with atomic({database!r}):
                {code.format(job=self.job)}
                db.connections[{database!r}].run_on_commit.clear()
            with db.connections[{database!r}].cursor() as cursor:
                cursor.execute({BACKDATE!r}, [{age!r}])
        """)

    def release(self):
        self.site.admin.resume_job(f"shop/{self.job}")

    def run(self):
        return self.site.admin.get_run(self.name)

    def until_snoozed(self, message):
        self.site.until(lambda: self.run().snooze_count)
        assert message in self.run().attempts[0].error.message
        assert self.calls() == []

    def end(self):
        self.site.until(lambda: self.run().end_time)
        return self.run().state

    def calls(self):
        return [text for _, text in self.site.calls("timer", self.key)]

    def followers(self):
        runs = self.site.admin.list_runs(f"shop/after_{self.job}")
        return [run for run in runs if run.upstream == self.name]


@pytest.mark.parametrize("change", [CANCEL, MOVE], ids=["cancelled", "moved"])
@pytest.mark.parametrize("job", KINDS)
def test_a_changed_timer_ends_as_cancelled_without_a_call(site, web, job, change):
    timer = Timer(site, web, job)
    timer.change(change)
    timer.release()
    assert (timer.end(), timer.calls(), timer.followers()) == ("CANCELLED", [], [])
    assert site.admin.get_job(f"shop/{job}").undone_count == 0
    if change == MOVE:
        new = site.admin.get_by_key(f"shop/{job}", timer.key)
        site.admin.reschedule_run(new.name, delay=0)
        assert site.admin.wait_run(new.name, 60).state == "SUCCEEDED"
        assert set(timer.calls()) == {"new"}


@pytest.mark.parametrize("job", KINDS[:3])
def test_an_unchanged_timer_runs_without_a_snooze(site, web, job):
    timer = Timer(site, web, job)
    timer.change(f"with rolled_back(): {CANCEL}")
    timer.release()
    assert (timer.end(), timer.calls(), timer.run().snooze_count) == ("SUCCEEDED", ["old"], 0)
    assert len(timer.followers()) == 1


def test_the_next_timer_of_a_key_leaves_the_due_one(site, web):
    timer = Timer(site, web, "on_thread")
    timer.change(MOVE, is_before_due=False)
    timer.release()
    assert (timer.end(), timer.calls()) == ("SUCCEEDED", ["old"])


@pytest.mark.parametrize("option", ["keep_existing", "keep_unfinished"])
def test_a_trigger_that_keeps_the_timer_neither_drops_nor_doubles_it(site, web, option):
    timer = Timer(site, web, "on_thread")
    timer.change(MOVE.replace("key=key", f"key=key, {option}=True"))
    timer.release()
    assert (timer.end(), timer.calls()) == ("SUCCEEDED", ["old"])
    assert site.admin.get_by_key("shop/on_thread", timer.key).name == timer.name


def test_the_row_of_the_run_itself_does_not_drop_it(site, web):
    timer = Timer(site, web, "on_thread", "request_id='accepted-but-not-deleted'")
    timer.change(timer.code)
    timer.release()
    assert (timer.end(), timer.calls()) == ("SUCCEEDED", ["old"])


def test_a_refused_move_holds_the_timer_until_it_is_discarded(site, web, server):
    timer = Timer(site, web, "on_thread", "request_id='used'")
    timer.change(MOVE.replace("key=key", "key=key, request_id='used'"))
    timer.release()
    timer.until_snoozed("a change of this key waits for row")
    site.admin.trigger("shop/shop-outbox", ignore_pause=True)
    with connect(server) as db:
        [row] = site.until(lambda: db.execute(REFUSED).fetchone())
    site.manage("tocsin_outbox", "--database=default", f"--discard={row}")
    assert (timer.end(), timer.calls()) == ("SUCCEEDED", ["old"])


@contextlib.contextmanager
def refusing(server):
    with connect(server) as db:
        db.execute("ALTER DATABASE other ALLOW_CONNECTIONS false")
        try:
            yield
        finally:
            db.execute("ALTER DATABASE other ALLOW_CONNECTIONS true")


@contextlib.contextmanager
def hanging(server):
    with connect(server, "other") as db, db.transaction():
        db.execute("LOCK TABLE tocsin_outbox")
        yield


@pytest.mark.parametrize("fault", [refusing, hanging])
def test_timers_wait_for_a_second_database_and_use_no_attempt(site, web, server, fault):
    cancelled, wanted = Timer(site, web, "on_thread"), Timer(site, web, "on_loop")
    cancelled.change(CANCEL, database="other")
    with fault(server):
        cancelled.release()
        wanted.release()
        web.run("mail.trigger('a run without a key').wait(60, check=True)")
        for timer in cancelled, wanted:
            timer.until_snoozed("cannot check")
    assert (cancelled.end(), cancelled.calls()) == ("CANCELLED", [])
    assert (wanted.end(), wanted.calls()) == ("SUCCEEDED", ["old"])
