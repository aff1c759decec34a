"""`tocsin cluster status` and `tocsin worker list`: how nodes and workers are shown."""

import json
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from click.testing import Result

from tests.support.cli import NOON, FakeClient, make_status, make_worker
from tocsin.cli.cluster import quorum_words
from tocsin.errors import FailedPrecondition
from tocsin.types import Restored

Tocsin = Callable[..., Result]


def test_all_nodes_up(tocsin: Tocsin, client: FakeClient) -> None:
    client.statuses = {node: make_status(node, "n2") for node in ("n1", "n2", "n3")}
    result = tocsin("cluster", "status")
    assert result.exit_code == 0
    lines = [line.split() for line in result.stdout.splitlines()]
    assert lines[0][:3] == ["NODE", "ROLE", "REACHABLE"]
    assert lines[1] == [
        "n1",
        "follower",
        "yes",
        "3",
        "100",
        "98",
        "2",
        "4001",
        "127.0.0.1:7112",
        "0.1.0",
        "-",
        "-",
        "-",
    ]
    assert lines[2][:3] == ["n2", "LEADER", "yes"]
    assert "quorum 3/3: tolerates one more failure" in result.stdout


def test_standby_coverage_is_shown_only_in_a_large_fleet_and_degrades_nothing(
    tocsin: Tocsin, client: FakeClient
) -> None:
    nodes = client.statuses = {node: make_status(node, "n2") for node in ("n1", "n2", "n3")}
    nodes["n2"] = replace(nodes["n2"], standby_count=0, standby_coverage=1.0)
    assert "standby" not in tocsin("cluster", "status").stdout
    nodes["n2"] = replace(nodes["n2"], standby_count=600)
    nodes["n1"] = replace(nodes["n1"], standby_count=0, standby_coverage=0.0, awaits_standbys=True)
    result = tocsin("cluster", "status")
    assert result.exit_code == 0
    assert "coverage: n1 0% (workers are redialling it), n2 100%, n3 unknown" in result.stdout
    text = tocsin("cluster", "status", "-o", "json").stdout
    assert '"awaitsStandbys": true' in text  # which compose-up.sh looks for
    shown = [node["status"].get("standbyCoverage") for node in json.loads(text)["nodes"]]
    assert shown == [0, 1, None]


def test_the_warning_of_another_shards_leader_is_shown_and_degrades_nothing(tocsin, client):
    nodes = client.statuses = {node: make_status(node, "n2") for node in ("n1", "n2", "n3")}
    nodes["n2"] = replace(nodes["n2"], warnings=["no limit"])
    nodes["n3"] = replace(nodes["n3"], warnings=["no limit", "shard 1: no standby"])
    result = tocsin("cluster", "status")
    assert result.exit_code == 0
    assert result.stdout.endswith("warning: no limit\nwarning: shard 1: no standby\n")


def test_a_dead_node_is_degraded(tocsin: Tocsin, client: FakeClient) -> None:
    client.statuses = {node: make_status(node, "n2") for node in ("n1", "n2")}
    result = tocsin("cluster", "status")
    assert result.exit_code == 8
    assert result.stdout.splitlines()[3].split()[:3] == ["n3", "-", "NO"]
    assert "quorum 2/3: one more failure stops the cluster" in result.stdout
    shown = json.loads(tocsin("cluster", "status", "-o", "json").stdout)
    assert (shown["leaderId"], shown["nodesUp"], shown["nodesNeeded"]) == ("n2", 2, 2)
    assert [node["reachable"] for node in shown["nodes"]] == [True, True, False]


def test_a_node_that_answers_and_is_not_linked_to_the_leader_counts_for_no_quorum(
    tocsin: Tocsin, client: FakeClient
) -> None:
    client.statuses = {node: make_status(node, "n2") for node in ("n1", "n2", "n3")}
    leader = client.statuses["n2"]
    cut_off = replace(leader.members[2], reachable=False)
    client.statuses["n2"] = replace(leader, members=(*leader.members[:2], cut_off))
    result = tocsin("cluster", "status")
    assert result.exit_code == 8
    assert "quorum 2/3: one more failure stops the cluster" in result.stdout
    assert result.stdout.splitlines()[-1] == (
        "ALARM: node n3: not connected to leader n2; check both logs"
    )
    assert json.loads(tocsin("cluster", "status", "-o", "json").stdout)["nodesUp"] == 2


def test_only_the_current_voters_are_counted(tocsin: Tocsin, client: FakeClient) -> None:
    learner, voter, _ = make_status("n2", "n2").members
    changed = {"members": (replace(learner, learner=True), voter), "membership_index": 9}
    client.statuses = {node: replace(make_status(node, "n2"), **changed) for node in ("n1", "n2")}
    shown = json.loads(tocsin("cluster", "status", "-o", "json").stdout)
    assert [node["id"] for node in shown["nodes"]] == ["n1", "n2"]
    assert (shown["nodesUp"], shown["nodesNeeded"]) == (1, 1)


def test_a_stuck_node_is_not_counted(tocsin: Tocsin, client: FakeClient) -> None:
    client.statuses = {node: make_status(node, "n2") for node in ("n1", "n2", "n3")}
    leader = client.statuses["n2"]
    stuck = replace(leader.members[2], replication_fault="it lost entries")
    client.statuses["n2"] = replace(leader, members=(*leader.members[:2], stuck))
    result = tocsin("cluster", "status")
    assert result.exit_code == 8
    assert result.stdout.splitlines()[3].split()[:2] == ["n3", "stuck"]
    shown = json.loads(tocsin("cluster", "status", "-o", "json").stdout)
    assert shown["nodesUp"] == 2
    assert [node["replicating"] for node in shown["nodes"]] == [True, True, False]


def test_alarms_of_all_nodes_are_listed_once(tocsin: Tocsin, client: FakeClient) -> None:
    client.statuses = {
        node: replace(make_status(node, "n2"), alarms=alarms)
        for node, alarms in {"n1": ("a",), "n2": (), "n3": ("a", "b")}.items()
    }
    result = tocsin("cluster", "status", "-o", "json")
    assert result.exit_code == 8
    assert json.loads(result.stdout)["alarms"] == ["a", "b"]


def test_a_node_without_a_vote_counts_for_no_quorum(tocsin: Tocsin, client: FakeClient) -> None:
    client.statuses = {node: make_status(node, "n2") for node in ("n1", "n2", "n3")}
    client.statuses["n3"] = replace(client.statuses["n3"], rejoining=True)
    result = tocsin("cluster", "status")
    assert result.exit_code == 8
    assert "quorum 2/3: one more failure stops the cluster" in result.stdout


def test_while_a_majority_elects_the_hint_is_to_look_again(
    tocsin: Tocsin, client: FakeClient
) -> None:
    client.statuses = {node: make_status(node, "") for node in ("n1", "n2")}
    result = tocsin("cluster", "status")
    assert result.exit_code == 5
    assert "an election takes a second or two" in result.stderr
    client.statuses = {"n1": make_status("n1", "")}
    assert "start the unreachable nodes" in tocsin("cluster", "status").stderr


def test_a_new_cluster_names_the_founder_that_it_waits_for(tocsin, client):
    client.statuses = {node: make_status(node, "", term=0) for node in ("n1", "n2")}
    result = tocsin("cluster", "status")
    assert result.exit_code == 5
    assert "no leader: the cluster has not been founded yet" in result.stderr
    assert "hint: start n3" in result.stderr
    assert "quorum 2/3" not in result.stdout


def test_a_rejoining_majority_is_told_to_restore_and_not_to_wait(tocsin, client):
    client.statuses = {
        node: replace(make_status(node, "", term=0), rejoining=True) for node in ("n2", "n3")
    }
    client.statuses["n1"] = make_status("n1", "")
    result = tocsin("cluster", "status")
    assert result.exit_code == 5
    assert "no leader: n2, n3 cannot vote" in result.stderr
    assert "tocsin backup extract" in result.stderr
    del client.statuses["n3"]
    assert "hint: start the unreachable nodes" in tocsin("cluster", "status").stderr


def with_a_foreign_node(term):
    """n1 leads n3. n2 comes from another restore, and has a higher index."""
    statuses = {node: make_status(node, "n1") for node in ("n1", "n3")}
    first, second, third = statuses["n1"].members
    refused = replace(second, replication_fault="another restore", reachable=False)
    statuses["n1"] = replace(statuses["n1"], members=(first, refused, third))
    statuses["n2"] = replace(
        make_status("n2", "", term=term),
        commit_index=9000,
        applied_index=9000,
        alarms=("node n1 is not replicating",),
    )
    return statuses


@pytest.mark.parametrize("term", [2, 7])
def test_a_node_with_foreign_data_does_not_speak_for_the_cluster(tocsin, client, term):
    client.statuses = with_a_foreign_node(term)
    result = tocsin("cluster", "status")
    assert result.exit_code == 8
    rows = [line.split() for line in result.stdout.splitlines()[1:4]]
    assert [(row[1], row[6]) for row in rows] == [
        ("LEADER", "0"),
        ("stuck", "-"),
        ("follower", "2"),
    ]
    assert "ALARM: stuck node n2 reports: node n1 is not replicating" in result.stdout


@pytest.mark.parametrize("term", [2, 7])
def test_a_node_with_foreign_data_is_not_backed_up(tocsin, client, tmp_path, term):
    client.statuses = with_a_foreign_node(term)
    result = tocsin("cluster", "backup", str(tmp_path / "b"), "-o", "json")
    assert json.loads(result.stdout)["nodeId"] == "n3"


def test_a_node_without_data_is_not_backed_up(tocsin, client, tmp_path):
    empty = replace(make_status("n1", "", term=0), rejoining=True, applied_index=1)
    client.statuses = {"n1": empty, "n2": make_status("n2", "")}
    result = tocsin("cluster", "backup", str(tmp_path / "b"), "-o", "json")
    assert json.loads(result.stdout)["nodeId"] == "n2"
    del client.statuses["n2"]
    result = tocsin("cluster", "backup", str(tmp_path / "c"))
    assert result.exit_code == 5
    assert not (tmp_path / "c").exists()


def test_no_leader_is_5_and_still_shows_the_nodes(tocsin: Tocsin, client: FakeClient) -> None:
    client.statuses = {"n1": make_status("n1", "")}
    result = tocsin("cluster", "status")
    assert result.exit_code == 5
    assert "quorum lost: 1 of 3 nodes up, 2 needed" in result.stdout
    assert "no leader: 1 of 3" in result.stderr


def test_clocks_zones_and_alarms_are_the_leader_s_to_tell(
    tocsin: Tocsin, client: FakeClient
) -> None:
    client.statuses = {node: make_status(node, "n2") for node in ("n1", "n2", "n3")}
    leader = client.statuses["n2"]
    off = replace(
        leader.members[0],
        clock_skew=timedelta(hours=-6),
        tzdata_version="2026f",
        unfit_reasons=("its wall clock is off",),
    )
    client.statuses["n2"] = replace(
        leader,
        members=(off, *leader.members[1:]),
        clock_source="majority",
        tzdata_version="2026f",
        alarms=("node n1: its wall clock is off",),
    )
    result = tocsin("cluster", "status")
    assert result.exit_code == 8
    lines = result.stdout.splitlines()
    assert lines[1].split()[-3:] == ["-21600.000s", "2026f", "NO"]
    assert "from the wall clocks of a majority; tzdata 2026f" in lines[-2]
    assert lines[-1] == "ALARM: node n1: its wall clock is off"


def test_status_counts_what_somebody_has_to_look_at(tocsin: Tocsin, client: FakeClient) -> None:
    client.statuses = {node: make_status(node, "n2") for node in ("n1", "n2", "n3")}
    quiet = "1 job, 0 active runs, 0 workers, no alerts, no dead letters"
    assert quiet in tocsin("cluster", "status").stdout.splitlines()
    leader = replace(client.statuses["n2"], alert_count=1, dead_letter_count=12, worker_count=1)
    client.statuses["n2"] = leader  # the others may lag
    loud = (
        "1 job, 0 active runs, 1 worker, 1 alert (tocsin doctor), "
        "12 dead letters (tocsin run list --state failed)"
    )
    assert loud in tocsin("cluster", "status").stdout.splitlines()


def test_one_clock_can_be_trusted(tocsin: Tocsin, client: FakeClient) -> None:
    result = tocsin("cluster", "clock", "trust", "n2")
    assert result.exit_code == 0
    assert client.asked("trust_clock") == [(("n2",), {})]
    assert result.stdout == "cluster time is 2026-11-29T12:00:00Z, set from n2\n"
    shown = json.loads(tocsin("cluster", "clock", "trust", "n2", "-o", "json").stdout)
    assert shown == {"trustedNode": "n2", "clusterTime": "2026-11-29T12:00:00Z"}


def test_nobody_answers_is_5(tocsin: Tocsin) -> None:
    result = tocsin("cluster", "status")
    assert result.exit_code == 5
    assert "n1 (127.0.0.1:7112)" in result.stderr


def test_a_node_that_was_cut_off_does_not_decide_who_leads(
    tocsin: Tocsin, client: FakeClient
) -> None:
    client.statuses = {
        "n1": make_status("n1", "n1", term=3),
        "n2": make_status("n2", "n2", term=4),
        "n3": make_status("n3", "n2", term=4),
    }
    lines = [line.split() for line in tocsin("cluster", "status").stdout.splitlines()]
    assert lines[1][1] == "leader"  # says it of itself, in an older term
    assert lines[2][1] == "LEADER"


def test_one_address_is_enough_to_find_the_others(tocsin: Tocsin, client: FakeClient) -> None:
    client.nodes = {"127.0.0.1:7112": "127.0.0.1:7112"}
    client.statuses = {node: make_status(node, "n2") for node in ("n1", "n2")}
    result = tocsin("cluster", "status", "-e", "127.0.0.1:7112")
    assert result.exit_code == 8
    assert [line.split()[0] for line in result.stdout.splitlines()[1:4]] == ["n1", "n2", "n3"]
    assert client.opened_with[-1].target == "127.0.0.1:7112,127.0.0.1:7122,127.0.0.1:7132"


@pytest.mark.parametrize(
    ("up", "count", "words"),
    [
        (1, 1, "quorum 1/1: one more failure stops the cluster"),
        (5, 5, "quorum 5/5: tolerates 2 more failures"),
        (3, 5, "quorum 3/5: one more failure stops the cluster"),
        (2, 5, "quorum lost: 2 of 5 nodes up, 3 needed"),
    ],
)
def test_quorum_in_words(up: int, count: int, words: str) -> None:
    assert quorum_words(up, count) == words


def test_workers(tocsin: Tocsin, client: FakeClient) -> None:
    assert "tocsin worker shell" in tocsin("worker", "list").stderr
    client.workers = [make_worker("box:1", queues=("default", "slow"), busy=3, draining=True)]
    row = tocsin("worker", "list").stdout.splitlines()[1]
    assert row.split() == [
        *["box:1", "3/8", "default,slow", "shell", "2026-11-29", "12:00:00Z", "draining"]
    ]
    assert json.loads(tocsin("worker", "list", "-o", "json").stdout)[0]["busy"] == 3


def test_up_names_every_fault_of_the_file_once(tocsin: Tocsin, tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text("version: 1\ncluster_id: x\nnodes: []\nraft: {profle: lan}\n")
    result = tocsin("up", "-c", str(file))
    assert result.exit_code == 2
    assert result.stderr.startswith("error: ")
    assert "nodes" in result.stderr
    assert "profle" in result.stderr
    assert "Traceback" not in result.stderr


def test_a_backup_is_taken_from_a_node_that_does_not_lead(
    tocsin: Tocsin, client: FakeClient, tmp_path: Path
) -> None:
    client.statuses = {node: make_status(node, "n1") for node in ("n1", "n2", "n3")}
    result = tocsin("cluster", "backup", str(tmp_path / "b"))
    assert result.exit_code == 0, result.stderr
    assert "entry 100 of n2, 5 bytes, sha256 ab" in result.stdout
    assert client.opened_with[-1].endpoints == client.nodes["n2"]
    again = tocsin("cluster", "backup", str(tmp_path / "b"))
    assert again.exit_code == 1
    assert "--force replaces it" in again.stderr
    shown = tocsin(
        "cluster", "backup", str(tmp_path / "b"), "--force", "--node", "n3", "-o", "json"
    )
    assert json.loads(shown.stdout)["nodeId"] == "n3"
    assert tocsin("cluster", "backup", str(tmp_path / "c"), "--node", "n9").exit_code == 2
    to_stdout = tocsin("cluster", "backup", "-")
    assert (to_stdout.exit_code, to_stdout.stdout) == (2, "")
    assert "not to stdout" in to_stdout.stderr


def test_a_node_that_is_behind_is_not_backed_up(
    tocsin: Tocsin, client: FakeClient, tmp_path: Path
) -> None:
    client.statuses = {node: make_status(node, "n1") for node in ("n1", "n2", "n3")}
    client.statuses["n1"] = replace(client.statuses["n1"], applied_index=10_000)
    assert tocsin("cluster", "backup", str(tmp_path / "b")).exit_code == 0
    assert client.opened_with[-1].endpoints == client.nodes["n1"]


def test_the_leader_is_moved_and_named(tocsin: Tocsin, client: FakeClient) -> None:
    assert tocsin("cluster", "leader", "transfer", "n3").stdout == "n3 leads\n"
    assert client.asked("transfer_leadership") == [(("n3",), {})]
    client.error = FailedPrecondition("n3 is 20000 entries behind", reason="TARGET_NOT_CAUGHT_UP")
    refused = tocsin("cluster", "leader", "transfer", "n3")
    assert refused.exit_code == 4
    assert refused.stderr.startswith("error: n3 is 20000 entries behind")


def test_status_says_what_may_have_been_in_flight_when_the_cluster_was_restored(
    tocsin: Tocsin, client: FakeClient
) -> None:
    client.statuses = {node: make_status(node, "n1") for node in ("n1", "n2", "n3")}
    restored = Restored(
        restore_time=NOON,
        index=7,
        in_flight_count=12,
        in_flight_runs=[f"default/j/{n}" for n in range(12)],
    )
    client.statuses["n2"] = replace(client.statuses["n2"], restored=restored, rejoining=True)
    lines = tocsin("cluster", "status").stdout.splitlines()
    assert "12 runs were possibly in flight" in lines[7]
    assert "  default/j/0" in lines
    assert lines[2].split()[:2] == ["n2", "rejoining"]
    assert lines[-1] == "  and 2 more: tocsin cluster status -o json"
    shown = json.loads(tocsin("cluster", "status", "-o", "json").stdout)
    assert len(shown["restored"]["inFlightRuns"]) == 12
