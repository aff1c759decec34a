"""Django's outbox before its migration, and with replicas, SQLite, namespaces and shards."""

import contextlib
import shutil
import sqlite3

from tests.support.django_site import postgres_database, running_site
from tests.support.postgres import Postgres, running_postgres
from tests.support.shard_processes import ShardedCluster
from tests.system.test_django_outbox import die_after, query, relay_error, rows

ROUTER = """
class ReplicaRouter:
    def db_for_read(self, model, **hints):
        return "replica"

    def db_for_write(self, model, **hints):
        return "default"

    def allow_migrate(self, db, app_label, **hints):
        return True
"""
BOOKS = """
@worker.job(name="books/book", queue="books")
def book(entry: str):
    record("book", entry)
"""


def sqlite(folder, **more):
    options = {"transaction_mode": "IMMEDIATE", "timeout": 60}
    name = str(folder / "shop.db")
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": name, "OPTIONS": options, **more}


def test_without_the_table_a_trigger_waits_for_the_commit_and_the_relay_fails(tmp_path):
    with running_site(tmp_path, {"default": sqlite(tmp_path)}) as site, site.web() as web:
        site.manage("tocsin_sync")
        site.start_worker()
        code = """
            with atomic():
                run = mail.trigger("{0}-1")
            assert run.wait(60).result_json == "{0}-1".upper()
            with rolled_back():
                mail.trigger("{0}-undone")
            with atomic():  # SQLite gives the ID of the first row to the second.
                with rolled_back():
                    mail.trigger("{0}-savepoint")
                post.trigger("{0}", 1)
            mail.trigger_many([dict(to="{0}-2"), dict(to="{0}-3")])
        """
        web.run(code.format("before"))
        assert "manage.py migrate --database default" in site.log.read_text()
        assert "manage.py migrate" in relay_error(site)
        assert "manage.py migrate" in site.manage("tocsin_outbox", code=1)

        site.manage("migrate")
        site.manage("makemigrations", "tocsin", "--check")
        assert relay_error(site) == ""
        with site.frozen("n1"):
            web.run("with atomic(): mail.trigger('outage')")
        web.run(code.format("after"))
        assert site.finished("mail", "outage", 1) == ["outage"]
        for time in "before", "after":
            assert sorted(site.finished("mail", time, 3)) == [f"{time}-{n}" for n in (1, 2, 3)]
            assert site.finished("post", time, 1) == [[time, 1]]


def test_rows_commit_by_hand_without_autocommit(tmp_path):
    with running_postgres() as server:
        database = postgres_database(server)
        with running_site(tmp_path, {"default": database}) as site:
            site.manage("migrate")
            site.manage("tocsin_sync")
            database["AUTOCOMMIT"] = False
            site.start_worker()
            with site.web() as web:
                web.run("""
                    mail.trigger("undone")
                    transaction.rollback()
                    with atomic():
                        mail.trigger("kept")
                    transaction.commit()
                """)
            assert site.finished("mail", "", 1) == ["kept"]
            site.until(lambda: not rows(server))


@contextlib.contextmanager
def replica_of(server):
    replica = Postgres()
    try:
        replica.run("pg_basebackup", "-h", str(server.folder), "-U", "tocsin", "-RN", "-cfast")
        replica.start()
        yield replica
    finally:
        replica.stop("immediate")
        shutil.rmtree(replica.folder)


def test_a_replica_that_lags_changes_nothing(tmp_path):
    with (
        running_postgres() as server,
        replica_of(server) as replica,
        running_site(
            tmp_path,
            {"default": postgres_database(server), "replica": postgres_database(replica)},
            DATABASE_ROUTERS=["routers.ReplicaRouter"],
        ) as site,
    ):
        (tmp_path / "routers.py").write_text(ROUTER)
        site.manage("migrate")
        site.manage("tocsin_sync")
        die_after(site, "mail.trigger('stale')")
        site.until(lambda: query(replica, "SELECT to_regclass('tocsin_outbox')")[0])
        site.until(lambda: rows(replica))
        query(replica, "SELECT pg_wal_replay_pause()")
        site.until(lambda: query(replica, "SELECT pg_get_wal_replay_pause_state()") == ["paused"])
        query(server, "DELETE FROM tocsin_outbox")  # Only the replica still has that row.

        die_after(site, "post.trigger('r', 1)")
        with site.web() as web:
            web.run("""
                post.trigger("r", 2)
                with atomic("replica"):
                    mail.trigger("read-only")
                with atomic("replica"), atomic():
                    mail.trigger("both")
            """)
        assert rows(server) == []
        site.start_worker()
        assert relay_error(site) == ""
        assert site.finished("post", "r", 2) == [["r", 1], ["r", 2]]
        assert sorted(site.finished("mail", "", 2)) == ["both", "read-only"]


async def test_each_namespace_has_its_own_relay_and_shard(tmp_path):
    with running_site(tmp_path, {"default": sqlite(tmp_path)}) as site:
        with (tmp_path / "shop/jobs.py").open("a") as jobs:
            jobs.write(BOOKS)
        site.tocsin("access", "onboard", "books", "--dir", tmp_path)
        roles = {
            "both": ("editor:shop", "editor:books"),
            "workers": ("worker:shop", "worker:books"),
        }
        for name, each in roles.items():
            options = [f"--role={role}" for role in each]
            site.tocsin("token", "create", name, *options, "--file", tmp_path / f"{name}.cred")
        site.settings["TOCSIN"] = {
            "app": "shop",
            "namespace": "shop",
            "relay_every": "1s",
            "queue": "shop",
            "queues": ["shop", "books"],
        }
        site.credential = "both"
        site.manage("migrate")
        site.manage("tocsin_sync")
        # The shard comes last, because a namespace without jobs could be placed on it too.
        shards = ShardedCluster(site.scratch)
        async with shards.client() as admin:
            shard = await shards.add_shard(admin)
            move = await admin.move_namespaces(["books"], to=shard)
            await admin.wait_for_move(move)
        site.start_worker(credential="workers")

        site.admin.pause_job("books/shop-outbox")
        die_after(site, "mail.trigger('dead'); book.trigger('dead')")
        with contextlib.closing(
            sqlite3.connect(tmp_path / "shop.db", timeout=60, autocommit=True)
        ) as db:
            db.execute("UPDATE tocsin_outbox SET create_time = datetime('now', '-1 hour')")
        assert "a trigger of books/book: not sent yet" in relay_error(site)
        site.admin.resume_job("books/shop-outbox")
        site.until(lambda: site.calls("mail") == site.calls("book") == ["dead"])
        with site.web() as web, site.paused_relay():
            web.run("mail.trigger('warm').wait(60); book.trigger('warm').wait(60)")
            with shards.frozen(shard):
                web.run("with atomic(): book.trigger('late'); mail.trigger('free')")
                site.until(lambda: site.calls("mail", "free"))
                assert site.calls("book", "late") == []
            site.until(lambda: site.calls("book", "late") == ["late"])
