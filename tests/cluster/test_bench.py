"""A short slice of the benchmarks: they run, and what they find is whole and can be drawn."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from bench import _cluster, _scripted, ordinary, punctual
from bench._cluster import Start
from bench.everyday import __main__ as everyday
from bench.interfaces import rows, sites
from bench.interfaces.__main__ import ratios
from bench.mixed import FAULTS, run_once
from bench.peers.__main__ import compare, long_enough
from tocsin.v1 import worker_pb2
from tocsin_node import config

JOBS = 500
ROOT = Path(__file__).resolve().parents[2]


def _run(*command: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", *command], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_small_herd_runs_once_each_and_is_drawn(tmp_path: Path) -> None:
    found, starts, picture = tmp_path / "herd.jsonl", tmp_path / "starts", tmp_path / "herd.html"
    found.write_text(_run("bench.herd", "--jobs", str(JOBS), "--json", "--starts", str(starts)))

    herd = json.loads(found.read_text())
    faults = {key: herd[key] for key in ("lost", "failed", "early", "stale_accepted")}
    assert faults == dict.fromkeys(faults, 0)
    began = len(starts.read_text().split())
    assert began == JOBS + herd["calls_again"]

    _run("bench.report", str(found), "--starts", str(starts), "--out", str(picture))
    assert f"{began} runs due at once" in picture.read_text()


@pytest.mark.parametrize(("flags", "is_on"), [([], True), (["--no-archive"], False)])
def test_the_archive_is_on_unless_turned_off(tmp_path, flags, is_on):
    options = _cluster.parser("").parse_args(flags)
    cluster = _cluster.Cluster(tmp_path, 1, "limits: {runs_per_job: 2}\n", archive=options.archive)
    assert config.load(cluster.scratch.config).archive.enabled is is_on


def test_a_small_mixed_herd_loses_nothing(monkeypatch):
    monkeypatch.chdir(ROOT)
    mix = "all,sync,pinned,rates,calendars,dependants"
    found = run_once(f"--jobs={JOBS}", "--namespaces=20", f"--mix={mix}")
    assert {fault: found[fault] for fault in FAULTS} == dict.fromkeys(FAULTS, 0)


@pytest.mark.parametrize("shape", ["", "--urgent-in-largest --shared-workers --kill-leader"])
def test_punctuality_is_measured_for_every_small_job(monkeypatch, shape):
    monkeypatch.chdir(ROOT)
    found = run_once(f"--jobs={JOBS}", "--namespaces=5", *shape.split(), module="bench.punctual")
    assert (found["lost"], found["early"]) == (0, 0)
    assert found["urgent"]["runs"] == found["ordinary"]["runs"] == 20
    assert found["steady"]["runs"] >= 1
    assert found["archive_cpu_s"] > 0
    assert all(0 <= found[kind]["share"] <= 1 for kind in ("urgent", "ordinary"))
    assert found["elections"] >= ("--kill-leader" in shape)


def test_a_small_herd_is_compared_on_one_shard_and_two():
    sizes = f"--jobs={JOBS}", "--namespaces=20", "--nodes=1", "--shards=2", "--idle-s=0.1"
    found = json.loads(_run("bench.shards", *sizes, "--json"))
    (only,) = found["each_round"]
    assert (only["unsharded"]["lost"], only["sharded"]["lost"]) == (0, 0)
    assert len(only["sharded"]["shares"]) == 2
    assert all(share > 0 for share in only["sharded"]["shares"])
    assert found["ratios"]["total_cpu_s"]["median"] > 0


def test_storing_and_listing_are_compared_on_one_shard_and_two():
    sizes = f"--jobs={JOBS}", "--namespaces=20", "--nodes=1", "--shards=2"
    found = json.loads(_run("bench.shards", *sizes, "--bulk", "--json"))
    assert set(found["ratios"]) == {"store_s", "store_cpu_s", "list_s", "list_cpu_s"}
    assert found["sharded"]["move_elections"] == 0


def test_every_interface_is_timed_and_the_targets_have_ratios(monkeypatch):
    monkeypatch.setattr(sites, "SAMPLE_S", 0)
    with sites.filled("", 1, jobs=20, runs=100, folder=None) as site, rows.calls(site) as calls:
        for name, call in calls.items():
            if not name.startswith("tocsin") or name.endswith("{file}"):
                assert site.cost(call).client_s > 0
        found = ratios(site, site, site, rounds=1)
    assert len(found) == 5
    assert all(each["median"] > 0 for each in found.values())


def test_every_everyday_path_is_measured_and_the_floor_has_a_single_caller():
    sizes = "--rounds=1", "--scale=0.1"
    found = json.loads(_run("bench.everyday", "--peers=floor", *sizes, "--json"))["figures"]
    assert {figure.partition(".")[0] for figure in found} == everyday.PATHS.keys()
    assert all(row["tocsin"] > 0 for figure, row in found.items() if "all_cpu" in figure)
    assert found["sparse.latency_ms"]["tocsin/floor"]["median"] > 0
    assert found["jitter.all_cpu_ms"]["floor"] == found["sparse.all_cpu_ms"]["floor"]
    assert "floor" not in found["threads.wall_ms"]


def test_everyday_ratios_are_taken_within_each_round():
    costs = {"tocsin": (2, 8, 9), "celery": (1, 2, 9)}
    rounds = {name: [{"loop": {"wall_ms": each}} for each in costs[name]] for name in costs}
    row = {"tocsin": 8, "celery": 2, "tocsin/celery": {"median": 2, "min": 1, "max": 4}}
    assert everyday.compare(rounds | {"floor": [{}] * 3}) == {"loop.wall_ms": row}


def test_a_move_is_compared_with_a_failover():
    found = json.loads(_run("bench.move", "--jobs=100", "--rounds=1", "--settle-s=1", "--json"))
    assert (found["lost"], found["early"]) == (0, 0)
    assert len(found["delay_ms"]) == len(found["failover_ms"]) == 1


def test_a_share_is_the_worst_first_start_over_the_duration():
    starts = [Start("a", 2, 100, 109), Start("a", 1, 100, 101), Start("b", 1, 100, 102)]
    expected = {"runs": 2, "p50_ms": 1_500, "max_ms": 2_000, "share": 0.2}
    assert punctual.lateness(starts, herd_s=10) == expected


def test_a_short_herd_is_repeated_with_more_jobs():
    def run(jobs):
        took_s = 1 + jobs / 10_000  # The first second is a fixed cost.
        return {"drained_s": took_s, "jobs_per_s": jobs / took_s}

    assert 5 <= long_enough(run, 2_000, least_s=5)["drained_s"] < 7
    assert long_enough(run, 50_000, least_s=5)["jobs"] == 50_000


def test_peers_are_compared_within_each_round():
    rates = {
        "tocsin_1": (2, 8, 9),
        "graphile_1": (1, 2, 9),
        "tocsin_3": (1, 1, 9),
        "graphile_3": (),
    }
    found = compare(
        {
            name: [{"jobs_per_s": rate, "drained_s": 1, "cpu_us_per_job": 1} for rate in rounds]
            for name, rounds in rates.items()
        }
    )
    assert found["tocsin_1"]["jobs_per_s"] == 8
    assert found["tocsin_1/graphile_1"]["jobs_per_s"] == {"median": 2, "min": 1, "max": 4}
    assert found["tocsin_3/graphile_1"]["jobs_per_s"] == {"median": 1, "min": 0.5, "max": 1}
    assert "tocsin_3/graphile_3" not in found


@pytest.mark.parametrize("confirmed_by", ["shortcut", "heartbeat"])
async def test_a_scripted_session_reports_only_confirmed_leases(confirmed_by):
    sent, started, frame = [], [], worker_pb2.SessionResponse
    session = _scripted.Session(sent.append, 5, [], lambda run, *_: started.append(run))
    group = {"common": {"lease": {"attempt": 1, "fencing_token": 7}}, "runs": ["a", "b"]}
    session.receive(frame(assignments={"seq": 1, "groups": [group]}))
    session.receive(frame(confirmed={"fencing_tokens": [6]}))
    session.receive(frame(heartbeat_ack={"seq": 0}))
    assert sent == [worker_pb2.SessionRequest(credit={"slots": 3, "seen_assign_seq": 1})]
    assert not started

    if confirmed_by == "shortcut":
        session.receive(frame(confirmed={"fencing_tokens": [7]}))
        assert started == ["a", "b"]
    else:
        session.heartbeat()
        assert [item.lease.run for item in sent[-1].heartbeat.items] == ["a", "b"]
        session.receive(frame(heartbeat_ack={"seq": 1, "lost": [{"run": "b", "fencing_token": 7}]}))
        assert started == ["a"]
        assert [(item.lease.run, item.released) for item in sent[-1].completions.items] == [
            ("b", True)
        ]
    assert sent[-1].completions.successes.runs == started
    assert sent[-1].completions.credit.slots == 5


@pytest.mark.parametrize("shape", ["function:2x8", "2ms:1x8", "https:1x8"])
def test_ordinary_work_is_measured_with_and_without_tocsin(monkeypatch, shape):
    monkeypatch.chdir(ROOT)
    found = ordinary.run_once(shape, jobs=50, nodes=1)
    assert found["all_us"] >= found["leader_us"] + found["workers_us"] - 1 > 0
    assert found["overhead_us"] == found["all_us"] - found["bare_us"]
