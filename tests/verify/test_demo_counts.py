"""The counts and the summary that the demo prints."""

from tests.verify.toy import Bug, Toy
from tocsin_node.demo.audit import Verdict, audit
from tocsin_node.demo.summary import summary


def test_a_correct_history_loses_nothing():
    verdict = audit(Toy(0).play())
    assert (verdict.occurrences_due, verdict.lost, verdict.duplicate_completions) == (80, 0, 0)
    assert not verdict.faults


def test_a_lost_occurrence_and_a_second_completion_are_counted():
    assert audit(Toy(0, Bug.OCCURRENCE_LOST).play()).lost > 0
    assert audit(Toy(0, Bug.COMPLETED_TWICE).play()).duplicate_completions > 0


def test_the_summary_gives_each_count():
    verdict = Verdict(
        occurrences_due=135, runs_succeeded=100, coalesced=35, duplicate_effects=1, stale_refused=2
    )
    assert summary(verdict, 0.8) == [
        "Of 135 scheduled times, 100 ran, 35 were merged into other runs, and 0 were lost.",
        "After the leader was killed, commands started again in 0.80 s.",
        "A worker was frozen and resumed, and the cluster rejected 2 stale reports.",
        "1 retry started a command again, and 0 completions were recorded twice.",
    ]


def test_the_summary_reports_what_went_wrong():
    verdict = Verdict(
        occurrences_due=9, runs_succeeded=8, lost=1, duplicate_completions=3, duplicate_effects=4
    )
    assert summary(verdict, None) == [
        "Of 9 scheduled times, 8 ran, 0 were merged into other runs, and 1 was lost.",
        "After the leader was killed, no new command started.",
        "A worker was frozen and resumed, and the cluster rejected 0 stale reports.",
        "4 retries started a command again, and 3 completions were recorded twice.",
    ]
