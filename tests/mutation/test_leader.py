"""Whether the tests would notice: each rule of the leader's and worker's loops is dropped once.

As in tests/mutation/test_core.py, each is a change of one line that somebody could make by
mistake. The test of its rule must then fail.
"""

import pytest

from tests.clock import test_fitness
from tests.leader import (
    test_ahead,
    test_attempts,
    test_dispatcher,
    test_leases,
    test_reserved,
    test_session,
    test_ticker,
)
from tests.mutation.mutant import Mutation, assert_caught
from tests.planning import test_backfill
from tests.support.machine import Machine
from tests.worker import test_lease
from tocsin.worker._lease import LeaseTable
from tocsin_node.core.rules.pipelines import backfill
from tocsin_node.fitness import NodeFitness
from tocsin_node.leader.dispatch.ahead import Ahead
from tocsin_node.leader.dispatch.capacity import Capacity
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.dispatch.picking import Picker
from tocsin_node.leader.dispatch.placement import Placement
from tocsin_node.leader.dispatch.sessions import Sessions
from tocsin_node.leader.leases import Leases, LeaseTime
from tocsin_node.leader.ticker import Ticker

MUTATIONS = (
    # -- lease time
    Mutation(
        "a frozen leader counts the whole time as the workers' silence",
        LeaseTime.advance,
        "min(passed_ms, STALL_MS)",
        "passed_ms",
        noticed_by=test_leases.test_a_frozen_leader_does_not_expire_the_world_when_it_wakes,
    ),
    Mutation(
        "leases expire before sockets have been read",
        Leases._advance,
        "self._time.now_ms + PULSE_MS",
        "0",
        noticed_by=test_leases.test_a_lease_at_its_end_gets_a_turn_of_reading_after_a_freeze,
    ),
    Mutation(
        "an assignment that nobody began counts as an attempt",
        Leases._overdue,
        "if live.confirmed:",
        "if True:",
        noticed_by=test_leases.test_an_unacknowledged_assignment_is_released_after_two_seconds,
    ),
    Mutation(
        "an assignment has its whole lease before it is confirmed",
        Leases._on_changes,
        "self._time.now_ms + UNCONFIRMED_MS",
        "self._time.now_ms + 30_000",
        noticed_by=test_leases.test_an_unacknowledged_assignment_is_released_after_two_seconds,
    ),
    Mutation(
        "an assignment is given back before its worker's frames have been read",
        Leases._overdue,
        " or self._is_unread(live)",
        "",
        noticed_by=test_leases.test_nothing_is_given_back_while_the_leader_is_behind_with_reading,
    ),
    Mutation(
        "an assignment counts as received before all of its frames are",
        Sessions.credit,
        "not unseen or unseen[0][2] != token",
        "True",
        noticed_by=test_leases.test_a_grant_in_several_frames_is_confirmed_by_the_last_of_them,
    ),
    Mutation(
        "an assignment is confirmed while its release is on its way",
        Leases.received,
        "instance_id not in grant.watched",
        "True",
        noticed_by=lambda: test_attempts.test_an_assignment_that_is_being_released_is_not_confirmed(
            False
        ),
    ),
    # -- who may say what of a lease
    Mutation(
        "a renewal is acknowledged without a round",
        Leases.confirm,
        "await asyncio.shield(self._round)",
        "await asyncio.sleep(0)",
        noticed_by=test_session.test_a_node_that_cannot_confirm_acknowledges_nothing,
    ),
    Mutation(
        "a renewal is acknowledged by a round that was under way when it came",
        Leases.confirm,
        "await asyncio.shield(self._next_round)",
        "await asyncio.shield(self._round)",
        noticed_by=test_leases.test_heartbeats_that_wait_share_one_round_begun_after_they_came,
    ),
    Mutation(
        "a lease whose end is on its way is renewed",
        Leases.renew,
        "or live.ending",
        "",
        noticed_by=test_leases.test_no_renewal_counts_while_an_expiry_is_on_its_way,
    ),
    Mutation(
        "a lease whose end is on its way is said to be kept",
        Leases.holds,
        "and not live.ending",
        "",
        noticed_by=test_session.test_a_lease_whose_release_is_on_its_way_is_not_renewed,
    ),
    Mutation(
        "one worker process speaks for the leases of another",
        Leases.renew,
        "live.instance_id != instance_id",
        "False",
        noticed_by=test_leases.test_a_worker_process_renews_only_its_own_leases,
    ),
    Mutation(
        "what was asked to end is renewed for long",
        Leases._note_cancel,
        "self._time.now_ms + RENEWAL_GRACE_MS",
        "self._time.now_ms + 3 * RENEWAL_GRACE_MS",
        noticed_by=test_leases.test_after_a_cancel_renewal_stops_at_the_grace,
    ),
    # -- firing
    Mutation(
        "marks move on while too many runs wait",
        Ticker._room,
        "return room",
        "return 1_000",
        noticed_by=test_ticker.test_while_too_many_runs_wait_marks_stand_still_and_nothing_is_lost,
    ),
    Mutation(
        "a run is given out past one that is ready",
        Ahead._idle_session,
        "ready.next_queue(offer) is None",
        "True",
        noticed_by=test_ahead.test_no_run_is_given_out_past_one_that_is_ready,
    ),
    Mutation(
        "a herd is given out in the entry that creates it",
        Dispatcher._may_grant_ahead,
        "> AHEAD_MAX",
        "> 1_000_000",
        noticed_by=test_ahead.test_many_runs_are_given_out_in_their_order,
    ),
    Mutation(
        "of runs that are given out together, one goes beside another of its job",
        Capacity.blocker,
        "if own.active and",
        "if False and",
        noticed_by=(
            test_dispatcher.test_a_run_of_a_herd_does_not_go_beside_a_more_urgent_one_of_its_job
        ),
    ),
    Mutation(
        "of runs that are given out together, one is no longer wanted",
        Placement.remove,
        "ticket.place is not GRANTING",
        "False",
        noticed_by=test_dispatcher.test_a_run_of_a_herd_that_was_cancelled_is_not_given_out,
    ),
    Mutation(
        "what is behind many cancelled runs is forgotten",
        Picker.pick,
        "taken or ready.skips_left > 0",
        "True",
        noticed_by=test_dispatcher.test_behind_many_cancelled_runs_nobody_else_waits,
    ),
    Mutation(
        "fires have no share of their own",
        Ticker._propose,
        "reserved=True",
        "reserved=False",
        noticed_by=test_reserved.test_with_a_full_disk_runs_fire_end_expire_and_are_given_back,
    ),
    Mutation(
        "expiries and releases have no share of their own",
        Leases.end,
        "reserved=True",
        "reserved=False",
        noticed_by=test_reserved.test_with_a_full_disk_runs_fire_end_expire_and_are_given_back,
    ),
    # -- who may lead
    Mutation(
        "a node whose clock is off leads",
        NodeFitness.doubts,
        "self._replica.clock.is_outlier(node_id, claims_ms=wall_ms)",
        "False",
        noticed_by=test_fitness.test_a_node_whose_clock_is_off_is_unfit_and_the_others_doubt_it,
    ),
    Mutation(
        "a node with an older zone database leads",
        NodeFitness.doubts,
        "self._is_old(tzdata)",
        "False",
        noticed_by=test_fitness.test_an_older_zone_database_than_plans_were_made_with_is_unfit,
    ),
    # -- backfills
    Mutation(
        "a backfill runs what ran or was covered",
        backfill.may_run,
        "kept.outcome is Outcome.MISSED or",
        "True or",
        noticed_by=lambda: test_backfill.test_what_ran_or_was_covered_is_left_alone(Machine()),
    ),
    # -- the worker's side
    Mutation(
        "an old assignment is begun",
        LeaseTable.start,
        "now - lease.received <= START_WITHIN",
        "True",
        noticed_by=test_lease.test_an_assignment_may_start_at_once_but_not_when_its_receipt_is_old,
    ),
    Mutation(
        "an assignment starts unconfirmed",
        LeaseTable.start,
        "lease.confirmed",
        "True",
        noticed_by=test_lease.test_without_confirmation_it_never_starts,
    ),
    Mutation(
        "a lost lease is revived by what comes late",
        LeaseTable.drop,
        "self._leases.pop(key, None)",
        "self._leases.get(key)",
        noticed_by=test_lease.test_a_lost_lease_is_not_revived_by_a_late_acknowledgement,
    ),
    Mutation(
        "frames of an older stream renew",
        LeaseTable.new_stream,
        "self._sent.clear()",
        "pass",
        noticed_by=test_lease.test_acknowledgements_of_an_older_stream_renew_nothing,
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog)
