"""Day seeds find planted bugs in the days of runs."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.product_sim.swarm import days
from tests.scheduler_sim.simulation import Violation
from tocsin.params import Param
from tocsin_node.core import dates
from tocsin_node.planning import needs
from tocsin_node.service.jobs import moved_days


def _repair_after_a_move():
    days.Days(0, False).play(days.Days.repair_after_a_move)


def _again_after_a_move():
    days.Days(0, False).play(days.Days.again_after_a_move)


def test_the_fixed_stories_pass_without_a_bug():
    _repair_after_a_move()
    _again_after_a_move()


MUTATIONS = (
    Mutation(
        "today is text",
        Param._implied_type,
        "return ParamType.DATE",
        "return ParamType.STRING",
    ),
    Mutation(
        "a follower takes its own day",
        dates.of_param,
        "if follows else",
        "if False else",
    ),
    Mutation(
        "a day that has run gets its new time too",
        moved_days._Edit.kept_times,
        "if new_ms > self._mark_ms or day == max(decided):",
        "if False:",
    ),
    Mutation(
        "a day whose new time has passed is dropped",
        moved_days._Edit._has_passed,
        "return not is_excluded(self._state, self._new, new_ms)",
        "return False",
    ),
    Mutation(
        "backfill --again takes its day from the new zone",
        dates._moved,
        "time_ms, former.zone)",
        "time_ms, _day_zone(rule))",
        noticed_by=_again_after_a_move,
    ),
    Mutation(
        "a backfill does not need an input from before its job existed",
        needs.predates,
        "return windows.decided_before(state, job, until_ms) is None",
        "return False",
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, default=seeds(days.play, 40), failures=Violation)
