"""`parts` and `each_host` in job files and options, and `tocsin host`."""

import json

import pytest

from tests.cli.test_job_fields import from_options
from tests.support.cli import NOON, make_run
from tocsin import Children, Host
from tocsin._specs.job_documents import BadDocuments, read_documents


def read(line):
    (document,) = read_documents({"file": f"job: a\nhandler: h\n{line}\n"})
    return document.job


@pytest.mark.parametrize(
    ("line", "options", "fields"),
    [
        ("parts: 16", "--parts 16", (16, False)),
        ("parts: [eu, us]", "--parts eu,us", (("eu", "us"), False)),
        ("parts: [2024, 2025]", "--parts 2024,2025", (("2024", "2025"), False)),
        ("each_host: true", "--each-host", (0, True)),
        ("each_host: {role: web}", "--each-host role=web", (0, {"role": "web"})),
    ],
)
def test_a_file_and_the_options_mean_the_same(line, options, fields):
    for job in read(line), from_options(*options.split(), "--handler", "h"):
        assert (job.parts, job.each_host) == fields


@pytest.mark.parametrize("line", ["parts: 0", "parts: []", "parts: {a: b}", "each_host: web1"])
def test_a_wrong_value_is_refused(line):
    with pytest.raises(BadDocuments, match=line.partition(":")[0]):
        read(line)


def test_the_logs_of_a_parent_point_to_a_failed_child(tocsin, client):
    counts = Children(count=2, succeeded_count=1, failed_count=1, cancelled_count=0, failed=("eu",))
    parent = make_run(children=counts, attempts=())
    client.get_run = lambda name, **options: parent
    assert f"tocsin logs {parent.name}@eu" in tocsin("logs", parent.name).stderr


def test_a_parent_points_to_its_children(tocsin, client):
    counts = Children(count=2, succeeded_count=1, failed_count=0, cancelled_count=0)
    parent, filters = make_run(children=counts, attempts=()), []
    client.get_run = lambda name, **options: parent
    client.list_runs = lambda parent, filter, **options: filters.append(filter) or [make_run()]
    assert "1 succeeded" in tocsin("run", "get", parent.name).stdout
    assert '"succeededCount": 1' in tocsin("run", "get", parent.name, "-o", "json").stdout
    for command in ("run", "output"), ("logs",):
        assert "tocsin run list --parent" in tocsin(*command, parent.name).stderr
    assert tocsin("run", "list", "--parent", parent.name, "--state", "failed").exit_code == 0
    assert filters == [f"parent={parent.name} state=FAILED"]


async def test_a_run_shows_that_it_is_listing_and_why_that_waits(team):
    team.tocsin("job apply -f -", "{job: a, handler: absent, parts: {listed: true}}")
    team.tocsin("job trigger a --request-id all")
    await team.cluster.advance(60)
    shown = team.tocsin("run get a/manual-all").stdout
    assert "its listing waits: no worker offers handler 'absent'" in shown
    assert "not listed; see tocsin run get default/a/manual-all@_list" in shown
    assert "PENDING" in team.tocsin("run get default/a/manual-all@_list").stdout
    assert "LEASED (listing)" in team.tocsin("run list a").stdout
    assert json.loads(team.tocsin("run get a/manual-all -o json").stdout)["children"]["listing"]


async def test_a_job_stops_at_a_failure_and_one_part_is_tried(team):
    team.tocsin("job apply -f -", "{job: a, handler: work, parts: 3, stop_on_failure: true}")
    assert "stop_on_failure: true" in team.tocsin("job export a").stdout
    team.tocsin("job update a --max-parallel 1 --max-attempts 1")
    team.failing.add("a")
    team.tocsin("job trigger a --request-id all")
    await team.cluster.advance(5)
    shown = team.tocsin("run get a/manual-all").stdout
    assert "0 succeeded, 1 failed, 2 cancelled" in shown
    assert {"error", "took"} <= {line.partition(" ")[0].rstrip(":") for line in shown.splitlines()}
    team.failing.clear()
    team.tocsin("job trigger a --only 2 --only 0 --request-id some")
    await team.cluster.advance(5)
    assert "only 0, 2" in team.tocsin("run get a/manual-some").stdout
    assert json.loads(team.tocsin("run get a/manual-some -o json").stdout)["only"] == ["0", "2"]
    assert "partial" in team.tocsin("run list a").stdout


def test_hosts_are_listed_and_removed(tocsin, client):
    times = {"join_time": NOON, "absent_since_time": NOON}
    host = Host(name="a", queue="q", labels={"k": "v"}, principal="", connected=False, **times)
    removed = []
    client.list_hosts = lambda queue: [host]
    client.remove_host = lambda *arguments: removed.append(arguments)
    assert "absent since 2026-11-29" in tocsin("host", "list").stdout
    assert '"absentSinceTime": "2026-11-29' in tocsin("host", "list", "-o", "json").stdout
    assert tocsin("host", "remove", "a", "--queue", "q").stdout == "removed a\n"
    assert removed == [("a", "q")]
