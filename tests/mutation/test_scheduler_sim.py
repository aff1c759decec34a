"""The scheduler simulation finds planted bugs with random seeds alone.

Each mutant names the check that must notice it, so that no other failure can pass for it.
"""

import functools

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.scheduler_sim import checks
from tests.scheduler_sim.simulation import Violation, play
from tocsin.context import Control
from tocsin.worker._link._session import Session
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.leases import Leases
from tocsin_node.leader.self_check import SelfCheck

SEEDS_MAX = 1_000


def _by(check, *, waits_for=()):
    def play_seed(seed):
        try:
            play(seed, checks=(check, *waits_for))
        except Violation as violation:
            if check.__name__ not in str(violation):
                raise RuntimeError("the mutant failed for another reason") from violation
            print(violation)
            raise

    return seeds(play_seed, SEEDS_MAX)


_shared_deadline_moves = functools.partial(
    Mutation,
    function=Leases._is_unread,
    old="live.deadline_ms = until_ms",
    new="live.deadline_ms = grant.confirm_until_ms = until_ms",
)
_starts_unconfirmed = functools.partial(
    Mutation,
    function=Session._take_assignments,
    old="self._wake_if_due()",
    new="for each in self.unstarted.unconfirmed: each[0].confirmed = True\n"
    "    self._start_confirmed()",
)

MUTATIONS = (
    _shared_deadline_moves("a dead worker's lease never ends", noticed_by=_by(checks.EveryRunEnds)),
    _shared_deadline_moves(
        "an overlooked lease raises an alarm",
        noticed_by=_by(checks.NoAlarm, waits_for=[checks.EveryRunEnds]),
    ),
    _starts_unconfirmed("starts exceed max_attempts", noticed_by=_by(checks.StartsWithinAttempts)),
    _starts_unconfirmed("a started run is released", noticed_by=_by(checks.LeaseCoversAttempt)),
    Mutation(
        "a run executes the definition from before an edit",
        Dispatcher._assign,
        "spec, stage = run.template, run.stage",
        "spec, stage = ticket.spec, run.stage",
        noticed_by=_by(checks.ExecutedAsRecorded),
    ),
    Mutation(
        "a handler that returns early succeeds",
        Control.check_return,
        "self.is_noticed and not self.is_finished",
        "False",
        noticed_by=_by(checks.ExecutedAsRecorded),
    ),
    Mutation(
        "an edited run goes to a worker of its old queue",
        Dispatcher._assign,
        "not session.serves(run, state.payload_of(run))",
        "False",
        noticed_by=_by(checks.ExecutedAsRecorded),
    ),
    Mutation(
        "a paused job raises a false alarm",
        SelfCheck._unfired,
        "job.paused or ",
        "",
        noticed_by=_by(checks.NoAlarm),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
