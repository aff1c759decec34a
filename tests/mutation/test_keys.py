"""Each oracle for limits and order finds a planted fault in random histories."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.product_sim.keys import backlogs
from tests.product_sim.keys.simulation import play
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core.rules.by_request import held_keys, keyed, triggers
from tocsin_node.core.rules.policies import order
from tocsin_node.core.rules.resources import limits
from tocsin_node.core.snapshot import loading
from tocsin_node.core.store import counters, lines, places
from tocsin_node.leader.blocked.progress import Progress
from tocsin_node.leader.dispatch.placement import Placement
from tocsin_node.service.jobs._repair_order import RepairOrder

SEEDS_MAX = 100


def _by(oracle):
    """Plays seeds with only that oracle."""

    def search():
        for seed in range(SEEDS_MAX):
            try:
                play(seed, oracles=[oracle])
            except Violation as violation:
                print(violation)
                if f" {oracle}: " in str(violation):
                    raise

    return search


def _in(episode):
    """Plays seeds that have only that episode."""

    def search():
        for seed in range(SEEDS_MAX):
            play(seed, episode=episode)

    return search


MUTATIONS = (
    Mutation(
        "a key admits one run too many",
        limits.most_held,
        "return min(named)",
        "return min(named) + 1",
        noticed_by=_by("Limit"),
    ),
    Mutation(
        "no run waits for an earlier one",
        order.is_behind,
        "return waits_for(state, run) is not None",
        "return False",
        noticed_by=_by("Order"),
    ),
    Mutation(
        "the triggers of one entry go by name",
        lines.position,
        " + count",
        "",
        noticed_by=_by("Order"),
    ),
    Mutation(
        "a run leaves its line during a backoff",
        lines.Lines.put,
        "or has_left",
        'or has_left or run.state == "RETRY_WAIT"',
        noticed_by=_by("Order"),
    ),
    Mutation(
        "a restore or move does not rebuild the places of retrying runs",
        loading._load_runs,
        "if run.template.concurrency_key:",
        "if False:",
        noticed_by=_by("Order"),
    ),
    Mutation(
        "a repair retries one job after the other",
        RepairOrder.groups,
        "round_number += job != last_job",
        "pass",
        noticed_by=_in(backlogs.repair_across_jobs),
    ),
    Mutation(
        "a rebuilt run joins the end of its line",
        places.restored,
        "if not are_kept(state, run.template):",
        "if True:",
        noticed_by=_in(backlogs.repair_times),
    ),
    Mutation(
        "a trigger passes a stale one of another job",
        triggers.cannot_trigger,
        "in command.follows",
        "in ()",
        noticed_by=_in(backlogs.trigger_during_an_edit),
    ),
    Mutation(
        "a failed run frees its key",
        held_keys.run_ended,
        "holds_key=True",
        "holds_key=False",
        noticed_by=_in(backlogs.hold_at_failures),
    ),
    Mutation(
        "the next run of a line is not woken",
        Placement.limits_changed,
        "if changes.state.lines.shortened:",
        "if False:",
        noticed_by=_by("Lost"),
    ),
    Mutation(
        "the end of a lease wakes no run of its key",
        Placement.limits_changed,
        "self._recheck(changes.state.freed_keys)",
        "pass",
        noticed_by=_by("Prompt"),
    ),
    Mutation(
        "all values share one key",
        counters.key_of,
        "_text_of(run, param)",
        "param",
        noticed_by=_by("Prompt"),
    ),
    Mutation(
        "an earlier team's runs hold up the next team's",
        order.first,
        "if state.access.offboarded",
        "if False",
        noticed_by=_by("Lost"),
    ),
    Mutation(
        "a trigger does not keep a run that has started",
        keyed._can_stand_in,
        "or run.cancel_requested",
        "or run.cancel_requested or run.last_token",
        noticed_by=_by("Unique"),
    ),
    Mutation(
        "a key is not stuck while other keys succeed",
        Progress._waiting,
        "order.waits_for(state, run) or ",
        "",
        noticed_by=_by("Told"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
