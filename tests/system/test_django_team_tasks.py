"""Django's tasks on PostgreSQL and a secured node, with only a team's credentials."""

import contextlib

from tests.support import cluster
from tests.support.django_site import postgres_database, running_site
from tests.support.postgres import running_postgres
from tocsin import NotFound

TASKS = """
from django.tasks import task
from shop.jobs import record
import tocsin

@task(priority=100)
def receipt(to):
    record("receipt", to, tocsin.current().queue)
    return to.upper()

@task
def order(to):
    receipt.using(queue_name="mail").enqueue(to)
"""
SETTINGS = {
    "TOCSIN": {"app": "shop", "queue": "shop", "job_defaults": {"keep_runs": 1}},
    "TASKS": {"default": {"BACKEND": "tocsin.django.tasks.Backend", "QUEUES": ["default", "mail"]}},
}


def is_archived(client, run):
    with contextlib.suppress(NotFound):
        return client.get_run(run, with_archived=True).archived


def test_tasks_use_a_teams_queues_and_results_outlive_the_nodes_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster, "SETTINGS", f"{cluster.SETTINGS}\narchive: {{enabled: true}}\n")
    with (
        running_postgres() as server,
        running_site(tmp_path, {"default": postgres_database(server)}, **SETTINGS) as site,
    ):
        (tmp_path / "shop" / "tasks.py").write_text(TASKS)
        site.tocsin("access", "grant", "shop", "--queue", "mail", "--worker", "shop-worker")
        site.manage("migrate")
        site.manage("tocsin_sync")
        site.start_worker()
        with site.web() as web:
            first = web.run("""
                from shop.tasks import order, receipt

                with rolled_back():
                    receipt.enqueue("undone")
                with atomic():
                    print(receipt.enqueue("first").id)
                order.enqueue("of a task")
            """)
            site.until(lambda: len(site.calls("receipt")) == 2)
            assert sorted(site.calls("receipt")) == [["first", "shop"], ["of a task", "mail"]]

            web.run("for _ in range(3): receipt.enqueue('later')")
            run = f"shop/shop.tasks.receipt/manual-{first.partition('-')[2]}"
            site.until(lambda: is_archived(site.admin, run))
        with site.web() as web:  # It has not imported the task.
            printed = web.run(f"""
                from django.tasks import default_task_backend

                result = default_task_backend.get_result({first!r})
                print(result.status, result.args, result.return_value, result.attempts)
            """)
        assert printed == "SUCCESSFUL ['first'] FIRST 1"
