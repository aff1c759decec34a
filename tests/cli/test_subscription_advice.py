"""What the command line says about subscriptions that would hear nothing."""

import json

import pytest
from click.testing import CliRunner

from tests.support.problems import blocked
from tocsin import Job, Notify, RetryPolicy, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.cli.doctor import _checks, _jobs, _work
from tocsin.testing import Cluster
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.service.warnings import unheard
from tocsin_node.web import request_json


@pytest.fixture(scope="module")
def tocsin():
    with Cluster.embedded(now="2027-01-01T00:00:00Z") as cluster:

        def run(words, text=None):
            settings = Settings(open_client=lambda _: cluster.sync_client())
            return CliRunner().invoke(cli, words.split(), text, obj=settings)

        yield run


def create(tocsin, words):
    return tocsin(f"notification create {words} --destination team")


def test_a_subscription_to_all_namespaces_is_in_admin_and_cannot_be_narrowed(tocsin):
    created = create(tocsin, "all --all-namespaces")
    assert created.stdout.startswith("created admin/all:")
    assert "for all namespaces" in created.stdout
    assert "warning" not in created.stderr
    assert "notify_all_namespaces: true" in tocsin("job export admin/all").stdout
    assert "cannot turn that off" in create(tocsin, "admin/all --update").stderr


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("data/ops --all-namespaces", "admin/ops"),
        ("admin/x --all-namespaces --job a", "none when all_namespaces"),
        ("admin/x --all-namespaces --queue default", "granted to namespace default"),
        ("ops --job *", "--all-namespaces"),
        ("ops --job data/", "name the subscription data/ops"),
        ("ops --job data/ingest", "name the subscription data/ops"),
    ],
)
def test_a_refusal_says_what_to_do(tocsin, words, advice):
    refused = create(tocsin, words)
    assert refused.exit_code != 0
    assert advice in refused.stderr


def test_creating_a_subscription_that_watches_nothing_warns(tocsin):
    for words in ("a/one", "a/two", "a/two --update", "b/one --job typo"):
        created = create(tocsin, words)
        assert created.exit_code == 0
        assert "it watches nothing" in created.stderr
    assert "watches" not in create(tocsin, "c/alarms --on alarm_raised").stderr
    assert tocsin("job create d/job --command true").exit_code == 0
    assert "watches" not in create(tocsin, "d/one").stderr
    assert "there is no job d/typo" in create(tocsin, "d/two --job job --job typo").stderr


@pytest.mark.parametrize("watched", ["notify_on: [dead_letter]", "notify_job: [job]"])
def test_apply_counts_the_jobs_of_the_same_files(tocsin, watched):
    text = f"{{job: e/ops, handler: h, {watched}}}\n"
    assert "it watches nothing" in tocsin("job apply -f - --dry-run", text).stderr
    applied = tocsin("job apply -f - --dry-run", text + "---\n{job: e/job, handler: h}\n")
    assert applied.exit_code == 0
    assert "watches" not in applied.stderr


def test_all_missing_calendars_are_named(tocsin):
    refused = tocsin("job create f/job --command true --exclude one --exclude two")
    assert "no calendar f/one or f/two" in refused.stderr


async def test_doctor_warns_until_failures_are_heard():
    async def broken(ctx):
        raise RuntimeError("broken")

    async with Cluster.embedded(now="2027-01-01T00:00:00Z") as cluster:
        client, once = cluster.client, RetryPolicy(max_attempts=1)

        async def serve(queue):
            worker = Worker(queues=[queue])
            worker.handler(broken)
            await cluster.serve(worker)

        async def found():
            await cluster.advance("1m")
            groups = await client.list_warnings(kinds=unheard.KINDS)
            findings = list(_jobs.warnings(groups))
            assert all(each.level is _checks.Level.WARNING for each in findings)
            assert all(g.jobs[0] in f.message for g, f in zip(groups, findings, strict=True))
            problems = blocked(await client.list_problems())
            return [(group.kind, *group.jobs) for group in groups] + [
                (group.problem.cause, *group.jobs) for group in problems
            ]

        await serve("default")
        await client.create_job(Job(name="data/ingest", handler="broken", retry_policy=once))
        await client.trigger("data/ingest")
        assert await found() == [("unwatched", "data/ingest")]
        (group,) = await client.list_warnings(kinds=unheard.KINDS)
        assert str(group.advice).endswith("admin/all --all-namespaces --destination NAME")
        notify = Notify(["DEAD_LETTER", "BLOCKED"], all_namespaces=True)
        await client.create_job(
            Job(
                name="admin/all",
                handler="broken",
                queue="n",
                notify=notify,
                retry_policy=RetryPolicy(max_attempts=40),
            )
        )
        assert await found() == [("no_sender", "admin/all")]
        await serve("n")
        assert await found() == []
        await client.trigger("data/ingest")
        assert await found() == [("delivery_failing", "admin/all")]
        await client.pause_job("admin/all", hold=False)
        assert await found() == [("unwatched", "data/ingest"), ("delivery_failing", "admin/all")]


def test_events_can_be_given_as_they_are_printed(tocsin):
    created = create(tocsin, "g/one --on problems,BLOCKED --on unblocked,blocked")
    assert created.exit_code == 0, created.stderr
    printed = created.stdout.split()[3]
    assert len(printed.split(",")) == 8
    assert {"dead_letter", "blocked", "unblocked"} < set(printed.split(","))
    assert create(tocsin, f"g/one --update --on {printed}").stdout.startswith("no change")
    refused = create(tocsin, "g/two --on blocked,stuck")
    assert refused.exit_code == 2
    assert "'stuck' is not one of" in refused.stderr


def test_a_paused_subscription_is_marked_in_the_list(tocsin):
    create(tocsin, "h/one")
    assert "`tocsin job pause`" in tocsin("notification pause h/one").stderr
    assert "`tocsin job resume`" in tocsin("notification resume h/one").stderr
    assert tocsin("job pause h/one").exit_code == 0
    assert "h/one (paused)" in tocsin("notification list h").stdout
    assert tocsin("notification list h -o name").stdout == "h/one\n"
    assert tocsin("job resume h/one").stdout == "resumed h/one: runs for each event\n"
    assert "(paused)" not in tocsin("notification list h").stdout


def test_doctor_suggests_a_sender_for_a_queue_of_notifications():
    with Cluster.embedded(now="2027-01-01T00:00:00Z") as cluster:
        settings = Settings(open_client=lambda _: cluster.sync_client())
        for words in "job create job --command true", "notification create ops --destination team":
            assert CliRunner().invoke(cli, words.split(), obj=settings).exit_code == 0
        fixes = {(each.check, each.subject): each.fix for each in _work.survey_work(settings)}
    assert "tocsin worker shell --queue default" in fixes["queues", "default"]
    assert fixes["queues", "notifications"].endswith("tocsin worker notify --queue notifications")


def test_doctor_names_every_worker_of_a_queue_that_also_has_a_subscription():
    with Cluster.embedded(now="2027-01-01T00:00:00Z") as cluster:
        settings = Settings(open_client=lambda _: cluster.sync_client())
        for words in "job create job --command true", "notification create ops --destination team":
            line = f"{words} --queue shop".split()
            assert CliRunner().invoke(cli, line, obj=settings).exit_code == 0
        fixes = {(each.check, each.subject): each.fix for each in _work.survey_work(settings)}
    for worker in "shell", "notify":
        assert f"tocsin worker {worker} --queue shop" in fixes["queues", "shop"]


def test_one_word_subscribes_to_all_problems(tocsin):
    def events(name):
        return json.loads(tocsin(f"job get {name} -o json").stdout)["notify"]["events"]

    spelled = (
        "dead_letter,recovered,alert_raised,alert_cleared,overdue,auto_paused,blocked,unblocked"
    )
    create(tocsin, f"p/spelled --on {spelled}")
    create(tocsin, "p/option --on problems,blocked")
    tocsin("job create p/job --handler send --notify-on problems")
    file = "{job: p/file, handler: send, notify_on: [problems]}"
    tocsin("job apply -f -", file)
    assert events("p/option") == events("p/job") == events("p/file") == events("p/spelled")
    assert tocsin("job diff -f -", file).exit_code == 0
    python = [f"EVENT_KIND_{kind}" for kind in Notify(["problems"]).events]
    assert sorted(python) == sorted(events("p/spelled"))
    body = {"notify": {"events": ["problems", "blocked", "EVENT_KIND_RECOVERED"]}}
    http = request_json.parse(body, job_pb2.Job.DESCRIPTOR).notify.events
    assert list(map(run_pb2.EventKind.Name, http)) == python
    create(tocsin, "p/unnamed")
    assert events("p/unnamed") == events("p/spelled")
