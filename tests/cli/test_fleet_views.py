"""Commands filter, group and page large numbers of workers and hosts."""

import importlib
import json

import pytest

from tests.support.cli import NOON, make_worker
from tocsin.cli.doctor._checks import Finding, Level
from tocsin.types import Host


@pytest.fixture(autouse=True)
def fleet(client):
    client.workers = [
        make_worker(
            f"w{n:03}", queues=(f"q{n % 2}",), busy=1, draining=n == 7, labels={"n": f"{n}"}
        )
        for n in range(250)
    ]
    alike = {"queue": "web", "labels": {}, "principal": "p", "join_time": NOON}
    client.list_hosts = lambda queue: [
        Host(name="up", connected=True, absent_since_time=None, **alike),
        Host(name="down", connected=False, absent_since_time=NOON, **alike),
    ]


@pytest.mark.parametrize(
    ("options", "numbers", "note"),
    [
        ("", range(250), ""),
        ("--queue q1", range(1, 250, 2), ""),
        ("--search q1", range(1, 250, 2), ""),
        ("--state draining", [7], ""),
        ("--search N=249", [249], ""),
        ("--search n=24", [24], ""),
        ("--page 2", range(100, 200), "showing 101 to 200 of 250"),
        ("--page 3", range(200, 250), ""),
        ("--queue q0 --limit 2 --page 2", [4, 6], "showing 3 to 4 of 125"),
        ("--limit 0 --page 2", [], ""),
    ],
)
def test_workers_are_filtered_and_paged(tocsin, options, numbers, note):
    result = tocsin("worker", "list", "-o", "name", *options.split())
    assert result.exit_code == 0
    assert result.stdout.split() == [f"w{n:03}" for n in numbers]
    assert result.stderr.partition(";")[0] == note


def test_a_terminal_gets_one_page_of_a_table_but_all_json(tocsin, monkeypatch):
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda self: True)
    assert len(tocsin("worker", "list", "-o", "wide").stdout.splitlines()) == 101
    assert len(json.loads(tocsin("worker", "list", "-o", "json").stdout)) == 250


def test_workers_are_grouped(tocsin):
    assert tocsin("worker", "list", "--group-by", "queue").stdout.splitlines() == [
        "QUEUE  WORKING  DRAINING  STUCK  FAILING  LOST  BUSY  SLOTS",
        "q0         125         0      0        0     0   125   1000",
        "q1         124         1      0        0     0   125   1000",
    ]


def test_an_empty_list_names_its_queue(tocsin):
    assert tocsin("worker", "list", "--queue", "q99").stderr == "none on queue q99\n"
    assert tocsin("worker", "list", "--page", "9").stderr == "there is no page 9; the last is 3\n"


def test_hosts_are_filtered_and_grouped(tocsin):
    assert tocsin("host", "list", "--state", "absent", "-o", "name").stdout == "down\n"
    assert tocsin("host", "list", "--search", "other").stderr == "nothing matches\n"
    groups = json.loads(tocsin("host", "list", "--group-by", "queue", "-o", "json").stdout)
    assert groups == [{"queue": "web", "connected": 1, "disconnected": 0, "absent": 1}]


def test_doctor_prints_the_worst_of_many_findings_and_can_search_them(tocsin, monkeypatch):
    found = [Finding("queues", f"q{n}", "no worker", Level.WARNING) for n in range(50)]
    found.append(Finding("queues", "last", "no worker", Level.FAILED))
    module = importlib.import_module("tocsin.cli.doctor")
    monkeypatch.setattr(module, "survey_cluster", lambda settings: found)
    lines = tocsin("doctor").stdout.splitlines()
    assert (len(lines), lines[0].split()[2]) == (11, "last:")
    assert "and 41 more" in lines[-1]
    assert len(json.loads(tocsin("doctor", "-o", "json").stdout)["findings"]) == 51
    assert len(tocsin("doctor", "--search", "queues").stdout.splitlines()) == 51
    assert tocsin("doctor", "--search", "zzz").stderr.splitlines() == [
        "nothing matches",
        "note: --search hides checks that failed or could not run: 1",
    ]
    one = tocsin("doctor", "--search", "q49")
    assert (len(one.stdout.splitlines()), one.exit_code) == (1, 8)


def test_a_failing_worker_is_listed_with_its_handlers(tocsin, client):
    client.workers.append(make_worker("broken", failing_handlers=("receipt",)))
    header, row = tocsin("worker", "list", "--state", "failing").stdout.splitlines()
    shown = dict(zip(header.split(), row.split(), strict=False))
    assert (shown["WORKER"], shown["FAILING"], row.split()[-1]) == ("broken", "receipt", "failing")
