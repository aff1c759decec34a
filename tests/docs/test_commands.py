"""Runs the shell examples of every page on one shared cluster.

A new page is picked up automatically. It needs a test here, marked with `@follows`, only to fill
in placeholders, perform steps described in prose, or check more than exit codes.
"""

import json
import os
import re
import shutil
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, WRITTEN, block, commands, is_excerpt
from tests.docs.reader import Reader, query, run, until, wait_until_healthy
from tests.support.mailbox import mailbox
from tocsin_node.runtime.ports import free_ports
from tocsin_node.verify.scratch import Scratch

OPERATING_WORKERS = "docs/operations/workers.md"  # drains the worker of the guide
FOLLOWED = {OPERATING_WORKERS}


def follows(path):
    FOLLOWED.add(path)
    return pytest.mark.parametrize("page", [path], indirect=True)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    scratch = Scratch(tmp_path_factory.mktemp("reader"), ("n1", "n2", "n3"), "")
    (scratch.folder / "examples").symlink_to(ROOT / "examples")
    try:
        yield scratch
    finally:
        scratch.stop()
        shutil.rmtree(scratch.folder)


@pytest.fixture
def page(request, cluster, monkeypatch):
    """A reader on a healthy cluster. Its workers, jobs and pauses are removed afterwards."""
    for name in [name for name in os.environ if name.startswith("TOCSIN_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.chdir(cluster.folder)
    for node in cluster.node_ids:
        if node not in cluster.processes or node in cluster.dead():
            cluster.start_node(node)
    wait_until_healthy()
    reader = Reader(cluster, request.param)
    yield reader
    for name in set(reader.background.values()) - {*cluster.node_ids, *cluster.dead()}:
        cluster.kill(name)
    if jobs := job_names():
        run(f"tocsin job delete --cancel-running --yes {' '.join(jobs)}")
    for kind in ("queue", "namespace"):
        for found in query(f"tocsin {kind} list"):
            if found["paused"]:
                run(f"tocsin {kind} resume {found['name']}")


def job_names():
    return run("tocsin job list -o name").split()


@follows("docs/reference/schedules.md")
def test_schedules_page(page):
    page.finish()
    text = (ROOT / "docs/reference/schedules.md").read_text()
    rows = re.findall(r"(?m)^\| ([\d-]{10}) \| `(.+)`( \(default\))? \| (.+) \|$", text)
    assert len(rows) == 6
    for day, option, default, expected in rows:
        for flags in [option, ""] if default else [option]:
            shown = run(
                f"tocsin job preview --cron '30 2 * * *' --tz Europe/Berlin --after {day} {flags}"
            )
            times = re.findall(rf"{day} (\d\d:\d\d)(?::00)? (CES?T)", shown)
            assert (" and ".join(map(" ".join, times)) or "no run") == expected, shown
    expressions = re.findall(r"(?m)^\| `([*@\d][^`]*)` \|", text)
    assert expressions
    for expression in expressions:
        run(f"tocsin job preview --cron '{expression}'")


@follows("docs/guide/crontab.md")
def test_crontab_page(page):
    page.through("tocsin crontab import examples/crontab.user --dry-run")
    assert job_names() == []
    page.finish()
    imported = job_names()
    assert imported
    run("cat examples/crontab.user2 | tocsin crontab import - --partial --dry-run")
    run("tocsin crontab import examples/crontab.user")
    assert job_names() == imported


@follows("docs/guide/client.md")
def test_client_page(page):
    assert page.through("python3 ask.py") == block("guide/client.md", "SUCCEEDED 120")


@follows("docs/guide/workers.md")
def test_workers_page(page):
    printed = page.through("tocsin job trigger sales --wait")
    assert is_excerpt(block("guide/workers.md", '{"rows": 2}'), printed), printed
    (worker,) = [w for w in query("tocsin worker list") if w["handlers"] == ["sales.sales"]]
    operator = Reader(page.cluster, OPERATING_WORKERS)
    operator.names["WORKER"] = worker["workerId"]
    page.finish()
    operator.finish()
    assert page.cluster.processes[page.background["python3 sales.py"]].wait(60) == 0


@follows("docs/guide/shell.md")
def test_shell_page(page):
    printed = page.through("tocsin job trigger greet --wait")
    assert is_excerpt(block("guide/shell.md", "hello world"), printed), printed
    page.finish()


@follows("docs/guide/limits.md")
def test_limits_page(page):
    page.through("tocsin run get quotes/manual-ibm")

    def leased():
        names = run("tocsin run list quotes --filter state=LEASED -o name").split()
        return {name.rpartition("-")[2] for name in names}

    until(lambda: leased() == {"ge", "ko", "bp"}, "three of the four quotes are being fetched")
    printed = run("tocsin run get quotes/manual-ibm")
    assert is_excerpt(block("guide/limits.md", "is at its concurrency limit"), printed), printed
    assert page.through("python3 try_ledger.py") == block("guide/limits.md", "globex +70")
    page.finish()


@follows("docs/guide/applications.md")
def test_applications_page(page):
    assert page.through("tocsin job sync shop:worker").endswith("shop: 2 created\n")
    assert page.through("python3 checkout.py") == "{'due': '2027-01-31'}\n"
    page.finish()


@follows("docs/guide/notifications.md")
def test_notifications_page(page, monkeypatch, tmp_path):
    (port,) = free_ports(1)
    monkeypatch.setenv("PORT", str(port))
    pager, event = tmp_path / "page", tmp_path / "event"
    pager.write_text(f"#!/bin/sh\ncat > '{event}.new' && mv '{event}.new' '{event}'\n")
    pager.chmod(0o700)
    page.names = {"127.0.0.1:8080": f"127.0.0.1:{port}", "/usr/local/bin/page": str(pager)}

    page.up_to("tocsin worker notify --allow-commands")
    receiver, sender, _ = page.background.values()
    until(lambda: "recovered default/broken None" in page.cluster.tail(receiver), "the webhook")
    printed = page.cluster.tail(receiver).splitlines()
    assert printed[0] == "test None None"
    assert re.fullmatch(r"dead_letter default/broken \{'kind': 'exit-code-1', .*\}", printed[1])

    page.stop(sender)
    Path("fixed").unlink()
    run("tocsin job trigger broken --wait", 10)
    page.finish()
    until(event.exists, "the command")
    documented = block("reference/webhook.md", '"version": 1')
    assert shape(json.loads(event.read_text())) == shape(json.loads(documented))


@follows("docs/guide/notifications.md")
def test_a_destination_from_the_guide(page):
    with mailbox() as (url, received):
        script = block("guide/notifications.md", "--destinations-dir")
        script, replaced = re.subn(r"mailtos://[^?]+", url, script)
        assert replaced == 1
        for line in script.splitlines():
            (page.start if line.endswith("&") else run)(line.removesuffix(" &"))
    assert b"Subject: Test notification" in received[0].content
    for option in ("--update --destination", "--on alarm_raised", "--all-namespaces"):
        run(block("guide/notifications.md", option))


def shape(value):
    if isinstance(value, dict):
        return {name: shape(item) for name, item in value.items()}
    return type(value)


@follows("docs/operations/troubleshooting.md")
def test_troubleshooting_page(page):
    past = f"{datetime.now(UTC) - timedelta(hours=1):%FT%TZ}"
    run(f"tocsin job create stuck --at {past} --max-attempts 1 --command 'echo oops; false'")
    (name,) = run("tocsin run list stuck -o name").split()
    page.names = {"JOB": "stuck", "TIME": past, "RUN": name}
    cause = query("tocsin job get stuck")["waitsFor"]
    assert "shell" in cause
    assert cause in page.through("tocsin job get")
    assert name in page.through("tocsin job explain")
    assert cause in page.through("tocsin run get")
    page.start("tocsin worker shell")
    run(f"tocsin run wait {name}", 10)
    assert "oops" in page.through("tocsin run output")
    page.finish()


@follows("docs/operations/upgrade.md")
def test_upgrade_page(page):
    run("tocsin job create moved --every 1h --command true")
    page.names["PID"] = str(page.cluster.processes["n1"].pid)
    page.finish()
    Path("jobs.yaml").write_text(run("tocsin job export --full"))
    run("tocsin job delete moved")
    run("tocsin job apply -f jobs.yaml")
    assert job_names() == ["default/moved"]


@follows("docs/operations/recovery.md")
def test_recovery_page(page):
    run("tocsin job create before --command true")
    page.through("tocsin cluster backup")
    run("tocsin job create after --command true")
    for node in page.cluster.node_ids:
        page.stop(node)
    page.through("tocsin restore")
    for node in page.cluster.node_ids:
        page.cluster.start_node(node)
    wait_until_healthy()
    page.up_to("mv data/n3")
    assert job_names() == ["default/before"]
    page.stop("n3")
    page.finish()


@follows("docs/guide/celery.md")
def test_celery_page(page, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT / ".tools/celery"), prepend=os.pathsep)
    # Celery needs its own libraries, so the commands cannot run in this process.
    monkeypatch.setattr("tests.docs.reader._NEEDS_SHELL", re.compile(""))
    page.finish()


# Keep this test last: it takes the pages that no test above follows.
@pytest.mark.parametrize(
    "page",
    [page for page in WRITTEN if page not in FOLLOWED and any(commands(page))],
    indirect=True,
)
def test_examples_exit_as_documented(page):
    page.finish()
