"""The model of the five rules finds a planted bug in each.

Each mutant names a seed that catches it. A change to what the seeds draw may need other seeds.
"""

from functools import partial

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.product_sim.rules import races
from tests.product_sim.rules.seeds import play
from tests.product_sim.rules.simulation import RULES
from tests.scheduler_sim.simulation import Violation
from tocsin.client import _downstream, _work_ids
from tocsin_node.core import given
from tocsin_node.core.rules.by_request import keyed
from tocsin_node.core.rules.kernel import jobs
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.pipelines import dependants, handovers
from tocsin_node.leader.dispatch.rates import Rates
from tocsin_node.leader.dispatch.ready import ReadyOrder
from tocsin_node.planning.dismissed_parts import DismissedParts


def _breaks(rule, *, seed):
    return _reports(f" rule {rule}", seed=seed, rules=[rule])


def _reports(words, *, seed, rules=RULES):
    """Any other failure of the seed does not count."""

    def check():
        try:
            play(seed, rules=rules)
        except Violation as violation:
            print(violation)
            if words in str(violation):
                raise

    return check


MUTATIONS = (
    Mutation(
        "rule 1: an edit forgets an argument that had filled a parameter",
        given._given_arguments,
        "return own | _taken(origin)",
        "return own",
        _breaks(1, seed=14),
    ),
    Mutation(
        "rule 2: a key's next timer replaces a late one",
        keyed._is_late_timer,
        "return is_due_timer and (sets_timer or missed_due_ms(state, command) > 0)",
        "return False",
        _breaks(2, seed=33),
    ),
    Mutation(
        "rule 2: an edit passes over a time that has just come due",
        jobs.update_job,
        "occurrences.decide_all(state, job, command.decisions)",
        "job",
        partial(races.play, 0),
    ),
    Mutation(
        "rule 3: --again runs a dismissed part",
        DismissedParts.of_run,
        "if run.origin.only:",
        "if True:",
        _breaks(3, seed=648),
    ),
    Mutation(
        "rule 4: a trigger for now passes a pause",
        holds.is_held,
        "if pause.holds_triggers:",
        "if False:",
        _breaks(4, seed=18),
    ),
    Mutation(
        "rule 5: a retry that waits hides the runs behind it",
        ReadyOrder._insert,
        "pool.levels.get((ticket.priority, ticket.is_alert, ticket.retry))",
        "next(iter(pool.levels.values()), None)",
        _breaks(5, seed=37),
    ),
    Mutation(
        "equal triggers on two pages share a key",
        _work_ids._place,
        "checkpoint.hex()",
        "0",
        _reports("a shared key", seed=55),
    ),
    Mutation(
        "the followers of a repeated run get new keys",
        dependants.work_id_after,
        "idempotency_key(upstream)",
        "upstream.name",
        _reports("an unstable key", seed=23),
    ),
    Mutation(
        "a follower gets the result of its upstream job's oldest run",
        handovers.offered_by,
        "copy_of(ended,",
        "copy_of(state.runs[next(iter(state.run_indexes[ended.job].done), ended.name)],",
        _reports("a wrong handover", seed=23),
    ),
    Mutation(
        "a wait ends with the first run of its chain",
        _downstream._Chains._steps_after,
        "return steps",
        "return ()",
        _reports("has succeeded before", seed=23),
    ),
    Mutation(
        "a new leader starts a run at once, whatever its job's rate",
        Rates.begin_term,
        "self._replica.clock.now_ms()",
        "0",
        _reports("a broken rate", seed=13),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
