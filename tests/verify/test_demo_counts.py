"""The counts that the demo prints."""

from tests.verify.toy import Bug, Toy
from tocsin_node.demo.audit import audit


def test_a_correct_history_loses_nothing():
    verdict = audit(Toy(0).play())
    assert (verdict.occurrences_due, verdict.lost, verdict.duplicate_completions) == (80, 0, 0)
    assert not verdict.faults


def test_a_lost_occurrence_and_a_second_completion_are_counted():
    assert audit(Toy(0, Bug.OCCURRENCE_LOST).play()).lost > 0
    assert audit(Toy(0, Bug.COMPLETED_TWICE).play()).duplicate_completions > 0
