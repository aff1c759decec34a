"""The checks of the scenarios with shards, on made-up histories."""

from dataclasses import replace

from tests.verify.toy import Bug, Toy
from tocsin.types import AttemptOutcome
from tocsin_node.verify import shard_scenarios
from tocsin_node.verify.checker import log_goes_on, replicas_agree
from tocsin_node.verify.history import Answer, Bounds, Execution, Fault, History, Operation, Write

UNTIMED = Bounds(done_ms=600_000)


def test_a_target_may_refuse_a_superseded_attempt_but_no_current_one() -> None:
    history = Toy(1).play()
    attempts = [(run, attempt) for run in history.runs for attempt in run.attempts]
    for outcome, problems in (AttemptOutcome.SUCCEEDED, 1), (AttemptOutcome.LEASE_EXPIRED, 0):
        run, attempt = next(each for each in attempts if each[1].outcome is outcome)
        refused = Write(run.job, run.name, attempt.fencing_token, accepted=False)
        found = shard_scenarios.current_attempts_refused(replace(history, writes=[refused]))
        assert len(list(found)) == problems


def test_a_refused_call_is_reported_with_the_fault_that_it_met():
    def problems(start_ms, reason="OVERLOADED"):
        call = Operation("client", "pause", "a/b", None, start_ms, 300, Answer.REFUSED, reason)
        freeze = Fault("shard frozen", "shard 1", 100, 200)
        history = History(0, UNTIMED, operations=[call], faults=[freeze])
        return list(shard_scenarios.unexpected_refusals(history))

    assert problems(150) == [
        "pause of a/b was refused: OVERLOADED; it began 50 ms into shard frozen (shard 1)"
    ]
    assert problems(201) == ["pause of a/b was refused: OVERLOADED"]
    assert problems(150, "JOB_NOT_FOUND") == []


def test_log_indexes_must_rise_within_a_namespace_but_not_across_shards() -> None:
    def problems(second_job: str) -> list[str]:
        first = Operation("client", "apply", "red/a", "1", 0, 1, Answer.OK, log_index=900)
        second = Operation("client", "apply", second_job, "2", 2, 3, Answer.OK, log_index=7)
        return list(log_goes_on(History(0, UNTIMED, operations=[first, second])))

    assert problems("red/b")
    assert not problems("blue/b")


def test_a_diverged_replica_of_another_shard_is_noticed() -> None:
    diverged = Toy(1, Bug.REPLICA_DIVERGED).play().replicas
    assert diverged is not None
    [problem] = replicas_agree(replace(Toy(1).play(), shard_replicas={2: diverged}))
    assert problem.startswith("shard 2: ")


def test_a_gap_at_either_end_of_a_freeze_counts() -> None:
    starts = [Execution("a/b/c", "a/b", 1, 1, "key", "w", ms, ms) for ms in (0, 5000, 6000, 20_000)]
    assert shard_scenarios.longest_gap_ms(starts, "a/b", 1000, 7000) == 4000
    assert shard_scenarios.longest_gap_ms(starts, "a/b", 4500, 9000) == 3000
