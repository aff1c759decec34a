"""Failures are explained, and each advised command works for the user who was given it."""

import itertools
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import advice as sites
from tests.support.advice import advised
from tests.support.cluster import PATIENCE_S, running
from tests.support.waiting import until
from tocsin import Worker

RETRIES = "--max-attempts 3 --retry-initial 200ms --retry-max 200ms"
NUMBERS = itertools.count()

node, onboard = sites.node, sites.onboard


@pytest.fixture
def failing(onboard):
    """A team with a worker whose handler `remind` always fails."""
    site = onboard(f"team-{next(NUMBERS)}")
    worker = Worker(queues=[site.team], credentials=site.credential("worker"))

    def remind(ctx):
        raise RuntimeError("no such booking")

    worker.add_handler("remind", remind)
    site.job = f"{site.team}/remind"
    site.create = f"job create {site.job} --handler remind --queue {site.team}"
    with ThreadPoolExecutor(1) as thread:
        serving = thread.submit(worker.run)
        try:
            until(lambda: site.tocsin("worker list -o name").stdout)
            yield site
        finally:
            worker.drain()
            serving.result(PATIENCE_S)


def failures(text):
    return [line for line in text.splitlines() if "RuntimeError: no such booking" in line]


def test_waiting_prints_each_failed_attempt_once(failing):
    failing.tocsin(f"{failing.create} {RETRIES}")
    done = failing.tocsin(f"job trigger {failing.job} --wait -o name", 10)
    (run,) = done.stdout.split()
    numbers = [re.search(r"attempt (\d) of 3 failed", line)[1] for line in failures(done.stderr)]
    assert numbers == ["1", "2", "3"]
    failing.tocsin(f"run retry {run}")
    assert len(failures(failing.tocsin(f"run wait {run}", 10).stderr)) == 3


def test_waiting_for_a_parent_prints_the_failed_attempts_of_its_parts(failing):
    failing.tocsin(f"{failing.create} {RETRIES} --parts 2")
    assert len(failures(failing.tocsin(f"job trigger {failing.job} --wait", 10).stderr)) == 6


@pytest.mark.parametrize(
    ("command", "code"), [("backfill {} --again --wait", 0), ("repair {} --yes", 10)]
)
def test_backfill_and_repair_print_failed_attempts(failing, command, code):
    failing.tocsin(f"{failing.create} {RETRIES} --cron '0 0 1 1 *'")
    period = "--from 2020-01-01 --to 2021-01-01"
    if command.startswith("repair"):  # Its earlier attempts are not printed again.
        failing.tocsin(f"job backfill {failing.job} --again --wait {period}")
    done = failing.tocsin(f"job {command.format(failing.job)} {period}", code)
    assert len(failures(done.stderr)) == 6


def test_a_run_that_waits_for_a_retry_names_its_error(failing):
    failing.tocsin(f"{failing.create} --max-attempts 9 --retry-initial 1h --retry-max 1h")
    run = failing.tocsin(f"job trigger {failing.job}").stdout.strip()
    until(lambda: "RETRY_WAIT" in failing.tocsin(f"run get {run}").stdout)
    (line,) = failures(failing.tocsin(f"run wait {run} --timeout 2s", 12).stderr)
    assert re.search(r"attempt 1 of 9 failed: .*; next attempt at 20\d\d-", line)
    assert failures(failing.tocsin(f"run list {failing.job} -o wide").stdout)
    assert failures(failing.tocsin(f"job get {failing.job}").stdout)


def test_job_get_shows_a_viewer_only_the_kind_of_the_last_error(failing):
    failing.tocsin(f"{failing.create} --max-attempts 1")
    failing.tocsin(f"job trigger {failing.job} --wait", 10)
    shown = failing.tocsin(f"job get {failing.job}").stdout
    assert re.search(r"last run .* FAILED\nlast error +RuntimeError: no such booking\n", shown)
    options = f"--role viewer:{failing.team} --file {failing.credential('viewer')}"
    failing.tocsin(f"token create viewer {options}", who="admin")
    shown = failing.tocsin(f"job get {failing.job}", who="viewer").stdout
    assert re.search(r"last error +RuntimeError\n", shown)


def test_doctor_advises_the_worker_that_the_queue_needs(onboard):
    site = onboard("fetch")
    site.tocsin("job create fetch/page --queue fetch --url http://127.0.0.1:9/ --max-attempts 1")
    run = site.tocsin("job trigger fetch/page").stdout.strip()
    (queue,) = site.findings("queues")
    assert advised(queue["fix"], "worker") == "tocsin worker http --queue fetch"
    assert site.findings("blocked") == [], "the check of queues has reported it"
    site.start(advised(queue["fix"], "worker"))
    site.tocsin(f"run wait {run} --timeout 50s", 10)  # The worker refuses a loopback address.
    assert [each["level"] for each in site.findings("queues") + site.findings("blocked")] == ["ok"]
    assert re.search(r"last error +address-refused: \w", site.tocsin("job get fetch/page").stdout)
    assert re.fullmatch(r"(?s).*127\.0\.0\.1.*[^\n]\n", site.tocsin(f"logs {run}").stdout)


def test_a_teams_first_subscription_uses_its_only_queue(onboard):
    site = onboard("first")
    created = site.tocsin("notification create first/ops -- true")
    site.start(advised(created.stderr, "worker"))
    assert "was delivered" in site.tocsin("notification test first/ops --wait-timeout 50s").stdout
    assert "no change" in site.tocsin("notification create first/ops --update -- true").stdout
    site.tocsin("notification create first/other -- true", who="admin")
    site.tocsin("notification create first/chosen --queue notifications -- true", 6)


def test_a_team_with_several_queues_is_offered_one(onboard):
    site = onboard("several")
    site.tocsin("access grant several --queue bulk", who="admin")
    refused = site.tocsin("notification create several/ops --destination team", 6).stderr
    assert "access grant" not in refused
    option = re.search(r"--queue [\w-]+", refused)[0]
    assert option == "--queue several"
    site.tocsin(f"notification create several/ops --destination team {option}")


def test_waiting_alerts_follow_their_subscription_to_another_queue(onboard):
    site = onboard("moved")
    site.tocsin("access grant moved --queue notifications --yes", who="admin")
    site.tocsin("notification create moved/ops -- true")
    alert = site.tocsin("job trigger moved/ops").stdout.strip()
    updated = site.tocsin("notification create moved/ops --update --queue moved -- true")
    site.start(advised(updated.stderr, "worker"))
    site.tocsin(f"run wait {alert} --timeout 50s")
    assert "stranded" not in site.tocsin("notification test moved/ops").output


def test_doctor_names_a_subscription_without_blocked(onboard):
    site = onboard("deaf")

    def create(name, options=""):
        site.tocsin(f"notification create {site.team}/{name} {options} -- true")

    def warned():
        return [each for each in site.findings("notifications") if "blocked" in each["message"]]

    create("slow", "--on overdue")
    assert warned() == []
    create("ops", "--on alert_cleared,alert_raised,dead_letter,recovered")
    before = site.json(f"job get {site.team}/ops")
    (finding,) = warned()
    site.tocsin(advised(finding["fix"], "job update"))
    assert warned() == []
    after = site.json(f"job get {site.team}/ops")
    added = set(after["notify"]["events"]) - set(before["notify"]["events"])
    names = "BLOCKED", "UNBLOCKED", "OVERDUE", "AUTO_PAUSED"  # The last two were implied.
    assert added == {f"EVENT_KIND_{name}" for name in names}
    assert set(before["notify"]["events"]) < set(after["notify"]["events"])
    assert (after["payload"], after["labels"]) == (before["payload"], before["labels"])
    create("second", "--on dead_letter")
    assert warned() == []
    site.tocsin(f"job pause --schedule-only {site.team}/ops")
    assert len(warned()) == 1


@pytest.mark.parametrize(
    ("wrong", "advice", "code"),
    [
        ("queue: bokings", r"did you mean (\w+)\?", 6),
        ("needs: [import-payment]", r"did you mean ([\w/-]+)\?", 1),
        ("needs: [exprt]", r"did you mean ([\w/-]+)\?", 1),
        ('cron: "@every 5m"', r"(every: \w+)", 1),
    ],
)
def test_the_correction_that_a_job_file_is_given_works(onboard, wrong, advice, code):
    site = onboard("bookings")
    common = "handler: h\nqueue: bookings\ncron: '@daily'"
    stored = f"job: bookings/import-payments\n{common}\nargs: {{what: payments}}"
    site.tocsin("job apply -f -", stdin=stored)
    key = wrong.partition(":")[0]
    lines = [line for line in common.splitlines() if not line.startswith(key)]
    text = "\n".join([f"job: bookings/export\n{common}\n---\njob: bookings/report", *lines, ""])
    refused = site.tocsin("job apply -f - --dry-run", code, stdin=text + wrong).stderr
    assert "3660" not in refused
    found = re.search(advice, refused)[1]
    right = {"queue": f"queue: {found}", "needs": f"needs: [{found}]", "cron": found}[key]
    site.tocsin("job apply -f - --dry-run", stdin=text + right)


def test_a_secured_cluster_that_is_down_is_started_with_tocsin_node(tmp_path):
    with running(tmp_path, 1, secured=True) as cluster:
        site = sites.Site(cluster.scratch, "down")
        cluster.scratch.kill("n1")
        hint = site.tocsin("cluster status --timeout 1s", 5).stderr
        assert "tocsin up" not in hint
        line = advised(hint, "node").replace("ID", "n1").replace("FILE", "cluster.yaml")
        env, folder = cluster.scratch.client_environment(), cluster.scratch.folder
        words = [sys.executable, "-m", *shlex.split(line)]
        with subprocess.Popen(words, cwd=folder, env=env) as started:
            try:
                site.tocsin("job list --timeout 50s")
            finally:
                started.terminate()
