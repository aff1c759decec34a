"""The product simulation finds planted faults, most of which release 0.3.0 had.

It uses random seeds alone. Each mutant names the check that must notice it, so that no other
failure can pass for it.
"""

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.product_sim.simulation import play
from tests.product_sim.test_turns_and_delays import with_delays, with_turns
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core.rules.by_request import keyed, params, turns
from tocsin_node.core.rules.definitions import chains
from tocsin_node.core.rules.events import late_events, withheld
from tocsin_node.core.rules.fan_out import children, parents
from tocsin_node.core.rules.pauses import holds, silence
from tocsin_node.core.rules.pipelines import backfill, dependants
from tocsin_node.core.store import results
from tocsin_node.core.store.run_index import RunIndex
from tocsin_node.service.jobs import _pauses
from tocsin_node.service.jobs._backfills import Backfills

SEEDS_MAX = 1_000
SUBSCRIBED = {"first": 2, "step": 4}  # no other seed has subscriptions


def _by(*checks, first=0, step=1, script=None):
    def play_seed(seed):
        try:
            play(first + seed * step, script=script)
        except Violation as violation:
            print(violation)
            if any(f" {check}: " in str(violation) for check in checks):
                raise

    return seeds(play_seed, SEEDS_MAX)


MUTATIONS = (
    Mutation(
        "a superseded run keeps its retry",
        keyed.end_earlier,
        "run.state is not RunState.LEASED",
        "False",
        noticed_by=_by("Turns", script=with_turns),
    ),
    Mutation(
        "the runs of one key overlap",
        turns.waits_for,
        "return other.name",
        "return None",
        noticed_by=_by("Executions", script=with_turns),
    ),
    Mutation(
        "a trigger starts a second chain",
        chains.run_ended,
        "state.chains[run.job].run != run.name",
        "False",
        noticed_by=_by("FixedDelays", script=with_delays),
    ),
    Mutation(
        "a silent pause holds back no event",
        silence.covers,
        "now_ms < _end_ms(state, job)",
        "False",
        noticed_by=_by("Silences", **SUBSCRIBED),
    ),
    Mutation(
        "an event that a pause held back is dropped",
        late_events.send,
        "notifications.send(state, subscription, current)",
        "pass",
        noticed_by=_by("Notifications", **SUBSCRIBED),
    ),
    Mutation(
        "a recovery is sent without its dead letter",
        withheld.Backlog.passes,
        "is_end and not has_heard",
        "False",
        noticed_by=_by("Notifications", **SUBSCRIBED),
    ),
    Mutation(
        "a run after two jobs of one batch is lost",
        dependants._unused_name,
        "state.schema < schemas.UNIQUE_AFTER_NAMES",
        "True",
        noticed_by=_by("After"),
    ),
    Mutation(
        "a read changes the count of delayed runs",
        RunIndex.queued,
        "later = 0 if self.deferred is None else self.deferred.count_above(now_ms)",
        # The latest time that anybody has asked about stays in force, as if earlier ones were gone.
        "seen = RunIndex.queued.__dict__.setdefault(id(self.deferred), [self.deferred, 0])\n"
        "    seen[1] = max(seen[1], now_ms)\n"
        "    later = 0 if self.deferred is None else self.deferred.count_above(seen[1])",
        noticed_by=_by("Replicas"),
    ),
    Mutation(
        "a restored replica cancels a backfill's runs in another order",
        backfill._cancel_runs,
        "state.schema >= schemas.STORED_ORDER",
        "False",
        noticed_by=_by("Replicas"),
    ),
    Mutation(
        "running one time again marks the times that its run covered",
        results._result,
        "_covering_result(state, job, nominal_ms(found.run))",
        "ResultReader(state, job).at(nominal_ms(found.run))",
        noticed_by=_by("Ledger", "Needs"),
    ),
    Mutation(
        "a backfill revives a lapsed run with its old definition and times",
        backfill.create_runs,
        "state.schema >= schemas.REPLACES_LAPSED_RUNS and checks.ended(old)",
        "False",
        noticed_by=_by("Executions"),
    ),
    Mutation(
        "a retry on another queue succeeds without running",
        children.may_take,
        "state.schema < schemas.ROSTER_CHANGES",
        "True",
        noticed_by=_by("Successes"),
    ),
    Mutation(
        "a retry ignores the current rules of parameters",
        params.cannot_change_definition,
        "state.schema < schemas.CHECKED_PARAMS",
        "True",
        noticed_by=_by("Executions"),
    ),
    Mutation(
        "resume --skip stops running parts",
        _pauses.drop_held,
        "running = _running_parents(state, job)",
        "running, started = set(), filter(state.families.started.__contains__, names)\n"
        "    if held := tuple(run for run in started if holds.is_held(state, state.runs[run])):\n"
        "        await replica.execute(CancelRuns(anonymous, held, SKIPPED), timeout=timeout)",
        noticed_by=_by("Cancellations"),
    ),
    Mutation(
        "a trigger cannot pass held children",
        holds.can_pass,
        "state.schema < schemas.PASSES_HELD_PARENTS",
        "True",
        noticed_by=_by("Progress"),
    ),
    Mutation(
        "one slow host cancels its parent",
        parents.end_children,
        "and hosts.is_on_schedule(run)",
        "and False",
        noticed_by=_by("Cancellations"),
    ),
    Mutation(
        "a backfill cannot be cancelled once all its runs exist",
        Backfills.CancelBackfill,
        "change is None and not any(map(caller.operates, jobs))",
        "change is None",
        noticed_by=_by("Backfills"),
    ),
    Mutation(
        "cancelling a backfill cancels another team's runs",
        Backfills.CancelBackfill,
        "filter(caller.operates, jobs - {name})",
        "jobs - {name}",
        noticed_by=_by("Cancellations"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
