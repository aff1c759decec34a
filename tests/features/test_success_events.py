"""The event `succeeded`, as a user sees it."""

import email
import email.policy
import json
import shlex

import pytest

from tests.cli.test_notification import Tocsin
from tests.support.mailbox import mailbox
from tocsin import InvalidArgument, Worker
from tocsin.testing import Cluster
from tocsin.v1 import run_pb2
from tocsin.workers.notify import body_of, create_notify_worker
from tocsin.workers.shell import create_shell_worker
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.access.redaction import redact

CRONTAB = """MAILTO="Ann O'Neil <ann@example.com>"
API_TOKEN=a-long-secret-value
@daily echo "copied with $API_TOKEN to https://example.com/private-path"
@daily true
@daily -n echo only failures
"""


@pytest.fixture
async def cluster():
    async with Cluster.embedded(now="2027-03-01T00:00:30Z") as cluster:
        yield cluster


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:'imghdr':DeprecationWarning")  # Apprise imports it
async def test_the_imports_suggestion_replaces_mailto(cluster, tmp_path):
    tocsin = Tocsin(cluster, tmp_path)
    (tmp_path / "ann").write_text(CRONTAB)
    imported = tocsin("crontab", "import", tmp_path / "ann", "--tz", "UTC", "-o", "name")
    for line in imported.stderr.splitlines():
        if words := shlex.split(line.partition("and run: tocsin ")[2]):
            assert tocsin(*words).exit_code == 0
            file = tmp_path / "default" / words[words.index("--destination") + 1]
    with mailbox() as (url, received):
        file.parent.mkdir(0o700)
        file.write_text(f"{url}?from=tocsin@example.com&to=ann@example.com")
        await cluster.serve(create_shell_worker())
        await cluster.serve(create_notify_worker(destinations_dir=tmp_path))
        for job in imported.stdout.split():
            await cluster.client.trigger(job)
        await cluster.advance(5)
    (mail,) = (email.message_from_bytes(e.content, policy=email.policy.default) for e in received)
    text = mail.get_body(("plain",)).get_content()
    assert mail["Subject"].endswith("succeeded")
    assert "copied with" in text
    assert "a-long-secret-value" not in text
    assert "private-path" not in text


async def test_a_failure_overtakes_old_successes_which_take_one_slot(cluster):
    client, sender, bodies, leased = cluster.client, Worker(queues=["out"], app="a"), [], []

    @sender.job(
        notify_on=["succeeded", "dead_letter"],
        notify_job=["good", "bad"],
        notify_include_output=True,
    )
    async def receive(ctx):
        bodies.append(json.loads(body_of(ctx)))
        leased.append(len([run async for run in client.list_runs(ctx.job, "state=LEASED")]))

    await sender.sync_async(client)
    await client.apply_job("good", command="echo done")
    await client.apply_job("bad", command="false", max_attempts=1)
    await cluster.serve(create_shell_worker())
    for job in "good", "good", "good", "bad":
        await client.trigger(job)
        await cluster.advance(3_600)
    await cluster.serve(sender)
    await cluster.advance(1)
    found = [(each["event"], each.get("output")) for each in bodies]
    assert found == [("dead_letter", None)] + [("succeeded", "done")] * 3
    assert leased == [1] * 4


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"notify_include_output": True}, "include_output"),
        ({"notify_include_output": True, "notify_all_namespaces": True}, "include_output"),
        ({"notify_include_output": True, "notify_job": ["other/job"]}, "jobs"),
        ({"notify_only_with_output": True, "notify_on": ["dead_letter"]}, "only_with_output"),
        ({"overlap": "queue_all"}, "overlap"),
    ],
)
async def test_refused_subscriptions(cluster, options, field):
    options = {"notify_on": ["succeeded"]} | options
    with pytest.raises(InvalidArgument, match=field):
        await cluster.client.apply_job("admin/mail", handler="h", **options)


@pytest.mark.parametrize(("role", "output"), [("viewer:a", ""), ("operator:a", "text")])
def test_a_viewer_sees_no_output(role, output):
    run = run_pb2.Run(name="a/mail/1", event={"output": "text", "events": [{"output": "text"}]})
    redact(run, Caller("ann", (role,)))
    assert run.event.output == run.event.events[0].output == output


async def test_a_second_import_keeps_subscriptions_and_names_obsolete_ones(cluster, tmp_path):
    tocsin, names = Tocsin(cluster, tmp_path), []
    for people in ("ops", "dba"), ("dba",):
        lines = (f"MAILTO={each}@example.com\n@daily echo {each}\n" for each in people)
        (tmp_path / "ann").write_text("".join(lines))
        notes = tocsin("crontab", "import", tmp_path / "ann", "--tz", "UTC").stderr
        for line in notes.splitlines():
            if words := shlex.split(line.partition("and run: tocsin ")[2]):
                assert tocsin(*words).exit_code == 0
                names.append(words[2])
    assert names[0] != names[1] == names[2]
    assert f"tocsin notification delete {names[0]}\n" in notes
