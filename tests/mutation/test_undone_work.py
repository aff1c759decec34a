"""Each oracle for undone work finds a fault of an earlier release in random histories."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.product_sim.undone import sizes
from tests.product_sim.undone.simulation import play
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core import endings
from tocsin_node.core.rules.by_request import cancel_retry, dismissing, recreating
from tocsin_node.core.rules.events import reminders
from tocsin_node.core.rules.undone_work import dismissals, folding, same_work, undone
from tocsin_node.core.store import runs
from tocsin_node.service.problems.scan import ProblemScan

SEEDS_MAX = 200


def _by(oracle):
    """Plays the swarm's seeds of this kind, with only that oracle."""

    def search():
        for seed in range(8, 16 * SEEDS_MAX, 16):
            try:
                play(seed, oracles=[oracle])
            except Violation as violation:
                print(violation)
                if f" {oracle}: " in str(violation):
                    raise

    return search


def _by_sizes(rule):
    """Plays the swarm's seeds with many rows, until one breaks that rule."""

    def search():
        for seed in range(40, 64 * SEEDS_MAX, 64):
            try:
                sizes.play(seed, scale=sizes.SMALL)
            except Violation as violation:
                print(violation)
                if f" {rule}: " in str(violation):
                    raise

    return search


MUTATIONS = (
    Mutation(
        "a cancelled retry loses its input",
        runs._outlives_history,
        "if is_undone(run):",
        "if is_undone(run) and run.state is _FAILED:",
        noticed_by=_by_sizes("Repairable"),
    ),
    Mutation(
        "failed times beyond the bound become a count",
        folding.folds,
        "if entry.time_ms <= since_ms:",
        "if True:",
        noticed_by=_by_sizes("Repairable"),
    ),
    Mutation(
        "a period with a start dismisses triggered runs",
        dismissals.dismiss,
        "if not (period.from_ms or command.keeps_earlier):",
        "if True:",
        noticed_by=_by_sizes("Dismissed"),
    ),
    Mutation(
        "a retry by filter starts dismissed runs",
        cancel_retry.is_dismissed,
        "return state.schema >=",
        "return False and state.schema >=",
        noticed_by=_by("Dismissed"),
    ),
    Mutation(
        "a dismissal leaves its repairs waiting",
        dismissing.repairs_in,
        "for name in sorted(names):",
        "for name in ():",
        noticed_by=_by("Dismissed"),
    ),
    Mutation(
        "the next timer settles a failed one",
        same_work._newest_input_wins,
        "return is_per_key or",
        "return True or",
        noticed_by=_by_sizes("Settled"),
    ),
    Mutation(
        "one customer's trigger settles a scheduled time",
        same_work._has_other_input,
        "return params.has_own_input(",
        "return False and params.has_own_input(",
        noticed_by=_by_sizes("Settled"),
    ),
    Mutation(
        "a user's reason passes for a policy",
        endings.of,
        "if stage.ending is not Ending.UNRECORDED:",
        "if False:",
        noticed_by=_by_sizes("Worded"),
    ),
    Mutation(
        "a later success takes a failed time off the list",
        undone.is_latest_only,
        "return not (",
        "return True or (",
        noticed_by=_by("Listed"),
    ),
    Mutation(
        "a repair gives an evicted run other idempotency keys",
        recreating.pending,
        "new_run(job, entry.run,",
        'new_run(job, entry.run + "~repair",',
        noticed_by=_by("Advice"),
    ),
    Mutation(
        "the next success ends the page",
        ProblemScan._undone,
        "counts.loud > 0 and",
        "counts.loud > 0 and job.name in self._state.streaks and",
        noticed_by=_by("Paged"),
    ),
    Mutation(
        "the filter problem=undone matches a job with only quiet or silenced work",
        ProblemScan.has_urgent,
        "any(problem.is_urgent for problem in",
        "any(True for problem in",
        noticed_by=_by("Agreed"),
    ),
    Mutation(
        "a reminder does not wait for its day",
        reminders.would_apply,
        "if now_ms < due_ms(day):",
        "if now_ms < due_ms(day) - DAY_MS // 2:",
        noticed_by=_by("Reminded"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
