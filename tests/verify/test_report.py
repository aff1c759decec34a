"""What is said of drills: within 80 columns, against what is asked, with skips counted."""

import io
import json
import pickle
from dataclasses import replace
from functools import cache
from xml.etree import ElementTree

import pytest
from rich.console import Console

from tests.verify.toy import Toy
from tocsin_node.verify import picture, report, runner
from tocsin_node.verify.checker import RULES, Broken, Verdict, judge
from tocsin_node.verify.drill import DrillResult, LeaderSample
from tocsin_node.verify.figures import Figures, figures, gaps_by_fault
from tocsin_node.verify.history import Answer, Fault, History, Operation
from tocsin_node.verify.load import PULSE
from tocsin_node.verify.scenarios import SCENARIOS


@cache
def _played(seed: int) -> tuple[History, Verdict]:
    history = Toy(seed).play()
    return history, judge(history)


def _held(name: str, seed: int) -> DrillResult:
    history, verdict = _played(seed)
    leaders = [
        LeaderSample(0, "n1"),
        LeaderSample(500, "n1"),
        LeaderSample(1000, ""),
        LeaderSample(1500, "n2"),
    ]
    return DrillResult(
        SCENARIOS[name], seed, history, verdict, figures(history), leaders, duration_s=1.0
    )


def test_the_tables_fit_eighty_columns_whatever_the_scenario() -> None:
    drills = [
        replace(
            _held(name, seed),
            figures=Figures({"leader killed": [12_340]}, {"leader killed": [56_780]}, [99_990]),
        )
        for name in SCENARIOS
        for seed in (1, 2, 3)
    ]
    written = io.StringIO()
    runner.show(drills, Console(file=written, width=80))
    lines = written.getvalue().splitlines()
    assert max(len(line) for line in lines if not line.startswith("passed")) <= 80
    assert len([line for line in lines if line.startswith("passed")]) == len(RULES)
    for name in SCENARIOS:
        [row] = [line.split() for line in lines if line.split()[:1] == [name]]
        assert row[1:3] == ["3", "240"]
        assert " ".join(row[4:]) == "12.34 / 12.34 56.78 / 56.78 99.99 0"


def test_a_broken_rule_is_told_and_counted() -> None:
    held = _held("brief", 1)
    verdict = Verdict([Broken("one_outcome", "a hole"), Broken("brief", "asked beyond the rules")])
    verdict.counted.update(held.verdict.counted)
    broken = replace(held, verdict=verdict)
    rows = report.rule_table([broken])[1:]
    assert [what for told, what in rows if told != "passed"] == [
        report.PROMISES["one_outcome"],
        SCENARIOS["brief"].summary,
    ]
    assert report.as_json([broken])["rules"]["one_outcome"] == 1
    assert report.as_json([broken])["ok"] is False


def test_gaps_of_all_drills_are_held_against_what_is_asked() -> None:
    quick = Figures({"leader killed": [400] * 99, "restart": [900]}, {"leader killed": [500] * 99})
    [kills, restart] = gaps_by_fault([quick])
    assert kills.count == 99
    assert (kills.missed(), restart.missed()) == ("", "")
    slow = Figures({"leader killed": [3001], "restart": [1001]}, {"leader killed": [600]})
    [kills, restart] = gaps_by_fault([quick, slow])
    assert (kills.missed(), restart.missed()) == ("write p99", "write max")
    late = Figures({"leader killed": [1300] * 200}, {"leader killed": [1501] * 200})
    [kills, _] = gaps_by_fault([quick, late])
    assert kills.missed() == "write p50, start p50"


def test_what_led_is_told_as_elections() -> None:
    held = _held("brief", 1)
    assert report.elections(held) == ["n1", "n2"]
    assert report.as_json([held])["drills"][0]["elections"] == 2


def test_the_picture_shows_faults_lateness_outcomes_and_leaders() -> None:
    held = _held("brief", 1)
    history = held.history
    drawn = ElementTree.fromstring(picture.picture(held))  # noqa: S314  # made in the line itself
    rows = {text.text for text in drawn.iter("text") if text.get("class") == "name"}
    assert rows >= {"leader", "on time", "1 s late"}
    assert rows >= {fault.kind for fault in history.faults}
    told = [title.text or "" for title in drawn.iter("title")]
    assert [text.split(",")[0] for text in told if text.startswith("leader:")] == [
        "leader: n1",
        "leader: n2",
    ]
    for fault in history.faults:
        assert any(text.startswith(fault.kind) and fault.target in text for text in told)
    dots = {path.get("class"): path.get("d", "") for path in drawn.iter("path")}
    assert 0 < dots["dots lost"].count("M") < dots["dots"].count("M") <= len(history.executions)


def test_the_page_of_many_drills_opens_only_what_is_broken() -> None:
    drills = [_held(name, seed) for name in SCENARIOS for seed in (1, 2, 3)]
    [first, *others] = drills
    verdict = Verdict([Broken("one_outcome", "a <hole>")], first.verdict.counted)
    page = report.as_html([replace(first, verdict=verdict), *others], ["skipped: no <room>"])
    assert page.count("<details open>") == 1
    assert page.count("<details") == len(SCENARIOS)
    assert page.count("<svg") == len(drills)
    for name in SCENARIOS:
        assert f"<a href='#{name}'>" in page
        assert f"<div id='{name}'>" in page
    assert "a &lt;hole&gt;" in page
    assert "skipped: no &lt;room&gt;" in page
    assert "<details open>" in report.as_html([first])


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_drill_comes_back_from_its_own_process(name: str) -> None:
    held = _held(name, 1)
    again = pickle.loads(pickle.dumps(held))  # noqa: S301  # made in the line itself
    assert again == held


def test_what_this_machine_cannot_do_is_skipped_counted_and_no_success(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    lacking = replace(SCENARIOS["brief"], missing=lambda: "there is no such thing")
    monkeypatch.setattr(runner, "SCENARIOS", {**SCENARIOS, "brief": lacking})
    assert runner.main(runner.Options(1, ["brief"])) == 1
    said = capsys.readouterr()
    found = json.loads(said.out)
    assert found["skipped"] == ["brief, seed 1: there is no such thing"]
    assert found["drills"] == 0
    assert "1 skipped" in said.err


def test_minutes_go_on_with_new_seeds_until_they_are_over(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    asked: list[tuple[str, int]] = []

    def hold(task: runner.Task) -> DrillResult:
        if len(asked) == 3:
            raise KeyboardInterrupt
        asked.append((task.name, task.seed))
        return _held(task.name, task.seed)

    monkeypatch.setattr(runner, "_run_task", hold)
    assert runner.main(runner.Options(7, ["brief", "flood"], minutes=60)) == 0
    assert asked == [("brief", 7), ("flood", 7), ("brief", 8)]
    assert json.loads(capsys.readouterr().out)["drills"] == 3


def test_an_interrupted_list_of_scenarios_is_no_success(monkeypatch, capsys, tmp_path):
    def hold(task):
        if task.name == "flood":
            raise KeyboardInterrupt
        return _held(task.name, task.seed)

    monkeypatch.setattr(runner, "_run_task", hold)
    file = tmp_path / "report.json"
    assert runner.main(runner.Options(7, ["brief", "flood"], json_file=str(file))) == 1
    summary = json.loads(capsys.readouterr().out)
    assert (summary["ok"], summary["drills"]) == (False, 1)
    assert summary["not_held"] == ["flood, seed 7: interrupted"]
    written = json.loads(file.read_text())
    assert (written["ok"], written["not_held"]) == (False, summary["not_held"])


def test_minutes_end_at_once_if_nothing_can_be_held(monkeypatch: pytest.MonkeyPatch) -> None:
    lacking = replace(SCENARIOS["brief"], missing=lambda: "there is no such thing")
    monkeypatch.setattr(runner, "SCENARIOS", {**SCENARIOS, "brief": lacking})
    assert runner.main(runner.Options(1, ["brief"], minutes=60)) == 1


def test_a_gap_that_the_next_fault_causes_is_not_put_down_to_the_one_before() -> None:
    faults = [Fault("move", "red", 1000, 1500), Fault("frozen", "shard 1", 2100, 62_100)]
    pulses = [
        Operation("client", "trigger", f"red/{PULSE}", str(ms), ms - 1, ms, Answer.OK)
        for ms in (900, 1400, 2000, 62_300)
    ]
    history = replace(_played(1)[0], faults=faults, operations=pulses)
    assert figures(history).write_gap_ms == {"move": [600], "frozen": [60_300]}
