"""Django's outbox on real PostgreSQL and a secured node, judged by the calls of handlers."""

import json
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import psycopg
import pytest

from tests.support.django_site import postgres_database, running_site
from tests.support.mailbox import mailbox
from tests.support.postgres import running_postgres

RELAY = "shop/shop-outbox"


@pytest.fixture(scope="module")
def server():
    with running_postgres() as server:
        query(server, "CREATE DATABASE other")
        yield server


@pytest.fixture(scope="module")
def site(server, tmp_path_factory):
    databases = {
        "default": postgres_database(server, ATOMIC_REQUESTS=True),
        "other": postgres_database(server, "other"),
    }
    with running_site(tmp_path_factory.mktemp("site"), databases) as site:
        for alias in databases:
            site.manage("migrate", "--database", alias)
        site.manage("tocsin_sync")
        site.start_worker("--slots=1")  # The relay must share it with the runs that it creates.
        yield site


@pytest.fixture(scope="module")
def web(site):
    with site.web() as web:
        web.run("mail.trigger('first').wait(60)")
        yield web


def query(server, statement, *values):
    with psycopg.connect(host=server.folder, user="tocsin", dbname="postgres") as db:
        db.autocommit = True
        cursor = db.execute(statement, values or None)
        return [row[0] for row in cursor] if cursor.description else None


def rows(server):
    return query(server, "SELECT id FROM tocsin_outbox ORDER BY id")


def age_rows(server):
    query(server, "UPDATE tocsin_outbox SET create_time = create_time - interval '2 minutes'")


def die_after(site, code):
    """Commits a transaction in a process that dies before it sends anything."""
    with site.web() as doomed:
        assert doomed.run(f"with atomic():\n die_at_commit()\n {code}") is None


def test_only_what_commits_is_triggered(site, web, server):
    web.run("""
        from asgiref.sync import async_to_sync
        from tocsin.django import trigger_on_commit

        with atomic():
            mail.trigger("a-1")
            with rolled_back():
                mail.trigger("a-savepoint")
            point = transaction.savepoint()
            mail.trigger("a-manual-savepoint")
            transaction.savepoint_rollback(point)
            trigger_on_commit(mail, "a-2")
            mail.trigger_many({"to": f"a-{n}"} for n in (3, 4))
        with rolled_back():
            mail.trigger("a-rollback")
            async_to_sync(mail.trigger_async)("a-async-rollback")
        with atomic("other"):
            mail.trigger("a-5")
        with rolled_back("other"):
            mail.trigger("a-other-rollback")
        with rolled_back("other"), atomic():
            mail.trigger("a-6")  # It follows the default database.

        transaction.set_autocommit(False)
        mail.trigger("a-manual-rollback")
        transaction.rollback()
        mail.trigger("a-7")
        transaction.commit()
        transaction.set_autocommit(True)
    """)
    site.until(lambda: not rows(server))
    assert sorted(site.finished("mail", "a-", 7)) == [f"a-{n}" for n in range(1, 8)]


def test_views_commit_their_triggers(site, web):
    printed = web.run("""
        from django.test import AsyncClient, Client

        browser = Client(raise_request_exception=False)
        for path in "v-1", "v-declined?decline", "v-waits?wait":
            print(browser.get(f"/sync/{path}").status_code)
        print(asyncio.run(AsyncClient().get("/async/v-2")).text)
    """)
    assert printed.split() == ["200", "500", "500", "V-2"]
    assert sorted(site.finished("mail", "v-", 2)) == ["v-1", "v-2"]


def test_a_result_raises_before_the_commit_and_works_after_it(web):
    web.run("""
        timer = remind.using(key="r", delay="1h")
        assert (timer.trigger("r").replaced, timer.trigger("r").replaced) == (False, True)
        with atomic():
            run, moved = mail.trigger("r-1"), timer.trigger("r")
            runs = mail.trigger_many([{"to": "r-2"}, {"to": "r-3"}])
            count = remind.cancel(["r", "unknown"])
            with rolled_back():
                undone = mail.trigger("r-undone")
            early_name = run.name
            assert run.request_id in early_name and run.request_id in repr(run)
            for read in run.wait, runs.wait, lambda: run.state, lambda: moved.name, count.__bool__:
                with pytest.raises(TransactionManagementError, match="non_atomic_requests"):
                    read()
        assert isinstance(run, tocsin.Run) and not run.repeated
        assert run.wait(60, downstream=True).result_json == "R-1"
        assert asyncio.run(run.wait_async(60, check=True, downstream=True)).result_json == "R-1"
        assert tocsin.Client().get_run(early_name).result_json == "R-1"
        assert [each.result_json for each in runs.wait(60)] == ["R-2", "R-3"]
        assert moved.replaced and count == 1 and count > 0 and f"{count}" == "1"
        with pytest.raises(TransactionManagementError):
            undone.wait(60)
        with atomic():
            remind.using(key=7, delay="1h").trigger("r")
            counts = remind.cancel([7, 8]), remind.cancel("7")
        assert counts == (1, 0)
        timer.trigger("r")
        assert (remind.cancel(["r", "unknown"]), remind.cancel("r"), remind.cancel([])) == (1, 0, 0)
    """)


def test_a_row_carries_every_option(site, web):
    names = web.run("""
        at = datetime.datetime(time.gmtime().tm_year + 1, 1, 1, tzinfo=datetime.UTC)
        with atomic():
            urgent = mail.using(priority=8, request_id="order-7").trigger("o-1")
            timer = remind.using(key="o", at=at).trigger("o-first")
            kept = remind.using(key="o", delay="1h", keep_existing=True).trigger("o-second")
        assert (urgent.priority, urgent.name) == (8, "shop/mail/manual-order-7")
        assert (timer.due_time, timer.key, kept.kept, kept.name) == (at, "o", True, timer.name)
        assert mail.using(priority=8, request_id="order-7").trigger("o-1").repeated
        print(timer.name)
    """)
    assert json.loads(site.admin.get_run(names).payload) == {"cart": "o-first"}
    site.admin.pause_job("shop/mail")
    try:
        web.run("with atomic(): mail.using(ignore_pause=True).trigger('o-2')")
        site.until(lambda: site.calls("mail", "o-2"))
    finally:
        site.admin.resume_job("shop/mail")


def test_the_rows_of_a_dead_process_are_relayed_and_keep_their_place(site, web, server):
    with site.paused_relay():
        die_after(
            site,
            "mail.trigger('d-1'); post.trigger('d', 1); "
            "remind.using(key='d', delay='1h').trigger('d')",
        )
        assert len(rows(server)) == 3
        web.run("post.trigger('d', 2); assert remind.cancel('d') == 1")
        assert site.finished("post", "d", 2) == [["d", 1], ["d", 2]]
        assert (len(rows(server)), site.calls("mail", "d-")) == (1, [])
    assert site.finished("mail", "d-", 1) == ["d-1"]
    assert site.admin.get_by_key("shop/remind", "d").state == "CANCELLED"


def test_an_outage_fails_no_request_and_the_process_retries_its_own_rows(site, server):
    with site.web() as web, site.paused_relay():
        web.run("mail.trigger('warm').wait(60)")
        with site.frozen("n1"):
            web.run("""
                first = mail.trigger("f-direct")
                for step in range(30):
                    with atomic():
                        mail.trigger(f"f-{step}")
                        post.trigger("f", 2 * step)
                    post.trigger("f", 2 * step + 1)
                with pytest.raises(tocsin.errors.WaitTimeout):
                    first.wait(0.1)
                if (child := os.fork()) == 0:
                    sys.stdin.close()
                    import atexit
                    atexit._run_exitfuncs()
                    os._exit(0)
                assert os.waitpid(child, 0)[1] == 0
            """)
            assert len(rows(server)) == 91
        assert site.finished("post", "f", 60) == [["f", step] for step in range(60)]
        expected = ["f-direct", *(f"f-{step}" for step in range(30))]
        assert sorted(site.finished("mail", "f-", 31)) == sorted(expected)
        assert (
            web.run("print(first.wait(60).result_json); db.connections.close_all()") == "F-DIRECT"
        )
        has_thread = "print(any(each.name == 'tocsin-outbox' for each in threading.enumerate()))"
        site.until(lambda: web.run(has_thread) == "False")
        assert rows(server) == []


def test_a_process_that_exits_in_an_outage_leaves_its_rows_to_the_relay(site, server):
    with site.web() as web, site.frozen("n1"):
        web.run("mail.trigger('e-1')")
        logged = site.log.read_text()
        web.exit()
        assert site.log.read_text() == logged
    assert site.finished("mail", "e-", 1) == ["e-1"]
    site.until(lambda: not rows(server))


def test_racing_senders_keep_the_order_of_a_lock(site, web):
    web.run("""
        steps = iter(range(120))

        def work():
            for _ in range(30):
                with atomic():
                    db.connection.cursor().execute("SELECT pg_advisory_xact_lock(7)")
                    post.trigger("race", next(steps))
            db.connections.close_all()

        threads = [threading.Thread(target=work) for _ in range(4)]
        [each.start() for each in threads], [each.join() for each in threads]
    """)
    assert site.finished("post", "race", 120) == [["race", step] for step in range(120)]


def test_a_row_keeps_its_day(site, web, server):
    """One row was accepted before midnight, and the other is first sent after it."""
    stored = "close.trigger('k-sent'); close.trigger('k-late'); close.trigger('k-given', day=day)"
    yesterday = datetime.now(UTC) - timedelta(days=1)
    with site.paused_relay(), site.web() as doomed:
        doomed.run(f"""
            from unittest import mock

            day = datetime.date(2020, 1, 1)
            with atomic(), mock.patch("time.time", return_value={yesterday.timestamp()}):
                die_at_commit()
                {stored}
        """)
        first = query(server, "SELECT request_id FROM tocsin_outbox ORDER BY id")[0]
        web.run(f"close.using(request_id={first!r}).trigger('k-sent')")
    site.until(lambda: not rows(server))
    day = str(yesterday.astimezone(ZoneInfo("Pacific/Auckland")).date())
    before = str(yesterday.astimezone(ZoneInfo("America/Lima")).date() - timedelta(days=1))
    assert site.finished("close", "k-late", 1) == [["k-late", day, before]]
    assert site.finished("close", "k-given", 1) == [["k-given", "2020-01-01", before]]
    assert len(site.finished("close", "k-sent", 1)) == 1


@pytest.mark.parametrize(("way", "key_count"), [("atomic", 2), ("direct", 1), ("bulk", 1)])
def test_a_handler_derives_keys_only_outside_a_transaction(site, web, way, key_count):
    web.run(f"settle.trigger({way!r}).wait(60, check=True)")
    keys = [key for _, key in site.finished("pay", way, 2)]
    assert (len(keys), len(set(keys))) == (2, key_count)


def test_process_and_async_handlers_trigger_under_their_own_leases(site, web):
    with site.paused_relay():
        web.run("place_in_process.trigger('p').wait(60, check=True)")
        web.run("remind_from_loop.trigger('loop').wait(60, check=True)")
        assert site.finished("mail", "p", 1) == ["p"]
        assert site.finished("remind", "loop", 1) == ["loop"]


def test_a_refused_row_stays_holds_only_its_key_and_pages(site, web, server, tmp_path):
    with mailbox() as (url, received):
        (tmp_path / "shop").mkdir()
        (tmp_path / "shop/team").write_text(f"{url}?from=tocsin@example.com&to=ops@example.com")
        site.tocsin("notification", "create", "shop/pager", "--destination", "team")
        sender = ["worker", "notify", "--queue", "shop", "--destinations-dir", str(tmp_path)]
        site.scratch.start("sender", ["-m", "tocsin", *sender])
        with site.web() as newer:  # Its code declares a job that was never synced.
            newer.run("""
                @worker.job(params=["account"], concurrency_key="account-{{param.account}}")
                def refund(account: str): ...

                with pytest.raises(tocsin.NotFound):
                    refund.trigger("s-outside")
                with atomic():
                    post.trigger("s-held", 0)
                    run = refund.trigger("s-held")
                    post.trigger("s-held", 1)
                    post.trigger("s-free", 0)
                with pytest.raises(tocsin.NotFound, match="do not repeat it"):
                    run.wait(60)
            """)
        web.run("post.trigger('s-held', 2)")
        age_rows(server)
        site.until(lambda: any(b"shop-outbox" in each.content for each in received), "a page")
        assert sorted(site.finished("post", "s-", 2)) == [["s-free", 0], ["s-held", 0]]

        refused, behind, _ = rows(server)
        listed = site.manage("tocsin_outbox")
        assert "default: 3 waiting, 1 of them refused" in listed
        assert f"row {refused}, a trigger of refund: JOB_NOT_FOUND" in listed
        discard = "tocsin_outbox", "--database", "default", "--discard"
        assert "nothing was discarded" in site.manage(*discard, str(refused), str(behind), code=1)
        site.manage(*discard, str(refused))
        assert site.finished("post", "s-held", 3) == [["s-held", step] for step in range(3)]
        site.until(lambda: any(b"recovered" in each.content for each in received), "a recovery")
        site.scratch.kill("sender")


def relay_error(site):
    """The error of a new run of the relay. Empty if it succeeds."""
    run = site.admin.trigger(RELAY).wait(60)
    return "" if run.state == "SUCCEEDED" else run.attempts[-1].error.message


def test_the_rows_of_an_earlier_name_are_reported_and_can_be_adopted(site, server):
    with site.web(TOCSIN={"app": "store"}) as earlier:
        earlier.run("with atomic(): die_at_commit(); mail.trigger('n-1')")
    age_rows(server)
    assert relay_error(site) == ""  # It may belong to an application that shares the database.
    query(server, "UPDATE tocsin_outbox SET create_time = now() - interval '1 hour'")
    assert "an earlier name" in relay_error(site)
    query(server, "UPDATE tocsin_outbox SET job = 'unknown'")
    assert relay_error(site) == ""
    query(server, "UPDATE tocsin_outbox SET create_time = now() - interval '4 days'")
    assert "an earlier name" in relay_error(site)
    query(server, "UPDATE tocsin_outbox SET job = 'mail'")

    assert "add --adopt store" in site.manage("tocsin_outbox")
    assert site.calls("mail", "n-") == []
    site.manage("tocsin_outbox", "--adopt", "store")
    assert site.finished("mail", "n-", 1) == ["n-1"]
    assert (relay_error(site), rows(server)) == ("", [])


def test_a_backlog_passes_a_quota_and_one_busy_slot_in_order(site, server):
    onboard = "access", "onboard", "shop", "--dir", str(site.folder), "--yes", "--max-pending-runs"
    site.tocsin(*onboard, "150")
    try:
        die_after(
            site,
            "post.trigger_many({'account': 'q', 'step': n} for n in range(300)); "
            "mail.trigger_many({'to': f'q-{n}'} for n in range(300))",
        )
        assert site.finished("post", "q", 300) == [["q", step] for step in range(300)]
        assert sorted(site.finished("mail", "q-", 300)) == sorted(f"q-{n}" for n in range(300))
    finally:
        site.tocsin(*onboard, "1000000")
    site.until(lambda: not rows(server))


def test_a_relay_that_loses_its_lease_repeats_and_blames_no_row(site, server):
    with psycopg.connect(host=server.folder, user="tocsin", dbname="postgres") as blocker:
        with site.paused_relay():
            die_after(site, "post.trigger_many({'account': 'l', 'step': n} for n in range(40))")
            blocker.execute("SELECT FROM tocsin_outbox FOR KEY SHARE")  # It stops the deletion.
        site.until(lambda: query(server, "SELECT 1 FROM pg_locks WHERE NOT granted"))
        [run] = site.admin.list_runs(RELAY, "state=LEASED")
        with site.frozen("worker"):
            site.until(lambda: site.admin.get_run(run.name).attempts[0].end_time)
    site.until(lambda: not rows(server))
    assert site.finished("post", "l", 40) == [["l", step] for step in range(40)]
    assert "the lease on" not in site.scratch.tail("worker", 1_000)
