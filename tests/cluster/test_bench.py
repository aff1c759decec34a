"""A short slice of the benchmarks: they run, and what they find is whole and can be drawn."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from bench import punctual
from bench._cluster import Start
from bench.mixed import FAULTS, run_once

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
    assert all(0 <= found[kind]["share"] <= 1 for kind in ("urgent", "ordinary"))
    assert found["elections"] >= ("--kill-leader" in shape)


def test_a_share_is_the_worst_first_start_over_the_duration():
    starts = [Start("a", 2, 100, 109), Start("a", 1, 100, 101), Start("b", 1, 100, 102)]
    expected = {"runs": 2, "p50_ms": 1_500, "max_ms": 2_000, "share": 0.2}
    assert punctual.lateness(starts, herd_s=10) == expected
