"""A short slice of the benchmarks: they run, and what they find is whole and can be drawn."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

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
