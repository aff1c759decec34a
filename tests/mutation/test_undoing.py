"""Swarm seeds find a `job reconcile` that lets a bad deploy run, or that loses work."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.mutation.test_swarm import _by, _is_plain
from tests.product_sim.swarm import rollbacks, undoing
from tests.product_sim.swarm.bad_deploys import twins
from tests.scheduler_sim.simulation import Violation
from tocsin._deploy.rollbacks import Rollbacks
from tocsin_node.admission import params
from tocsin_node.core.rules.by_request import edits, following, reconciling, relisting, updating
from tocsin_node.core.rules.definitions import retiring
from tocsin_node.core.rules.fan_out import listings
from tocsin_node.planning import outdated
from tocsin_node.service.jobs.reconciling import _JobPass

TWINS_MAX = 400
ROLLBACKS_MAX = 100


def _undoes_a_deploy(seed):
    return _is_plain(seed) and bool(undoing.in_some_seeds(seed))


def _by_twins(check, *fields):
    """Plays the twins with a bad edit of these fields, until that check fails."""

    def search():
        for seed in range(TWINS_MAX):
            if twins.Plan(seed).edit.field not in fields:
                continue
            try:
                twins.play(seed)
            except Violation as violation:
                print(violation)
                if f" {check}: " in str(violation):
                    raise

    return search


def _by_rollbacks():
    for seed in range(ROLLBACKS_MAX):
        rollbacks.play(seed)


MUTATIONS = (
    Mutation(
        "the nodes take the pause of a queue for a rollback",
        edits.is_rolling_back,
        "    return gate is not None and gate.paused",
        "    return any(each.paused for each in state.gates.values())",
        noticed_by=_by_rollbacks,
    ),
    Mutation(
        "the client takes the pause of a queue for a rollback",
        Rollbacks._ask,
        "QueueKind.NAMESPACE).paused",
        "QueueKind.NAMESPACE).paused or self._client.get_queue('default').paused",
        noticed_by=_by_rollbacks,
    ),
    Mutation(
        "a rollback does not count the checkpoints of parts",
        following.would_lose_checkpoint,
        "return parent is None or not _is_exempt(state, edited, parent)",
        "return False",
        noticed_by=_by_rollbacks,
    ),
    Mutation(
        "retries and snoozed runs keep the bad definition",
        following.is_due_to_follow,
        "    return is_stale",
        "    return not run.attempts and is_stale",
        noticed_by=_by("Undone", _undoes_a_deploy),
    ),
    Mutation(
        "what cannot be updated is not held",
        reconciling._hold,
        "    pause = holds.pause_of(state, job.name)\n",
        "    return Applied()\n",
        noticed_by=_by("Undone", _undoes_a_deploy),
    ),
    Mutation(
        "the triggered runs of a removed job are cancelled",
        _JobPass._examine,
        " or retiring.is_routine(run)",
        " or True",
        noticed_by=_by("Cancellations", _undoes_a_deploy),
    ),
    Mutation(
        "a run stores its defaults as if its trigger had given them",
        params.given,
        "values.items() if name in texts}",
        "values.items()}",
        noticed_by=_by_twins("extra_calls", "params"),
    ),
    Mutation(
        "a run for a holiday keeps waiting",
        outdated.objection,
        "_of_calendars(state, run, job, spec) or ",
        "",
        noticed_by=_by_twins("extra_calls", "exclusions", "calendars"),
    ),
    Mutation(
        "a run that only the bad `after` started keeps waiting",
        outdated._of_after,
        "if old.after == spec.after:",
        "if True:",
        noticed_by=_by_twins("extra_calls", "after"),
    ),
    Mutation(
        "every run that follows a changed `after` is cancelled",
        outdated._of_updated_follower,
        "if end is None or end in followed or run.covers_count > 1:",
        "if False:",
        noticed_by=_by_twins("lost_work", "after"),
    ),
    Mutation(
        "a cancelled holiday starts the jobs that follow any end",
        updating.cancel_unwanted,
        "Disposal.WITHDRAW",
        "Disposal.DISMISS",
        noticed_by=_by_twins("extra_calls", "exclusions", "calendars"),
    ),
    Mutation(
        "a repair with --relist keeps the bad list",
        relisting.without_list,
        "    family = run.stage.family\n",
        "    return run\n    family = None\n",
        noticed_by=_by_twins("extra_calls", "payload", "params"),
    ),
    Mutation(
        "a new list repeats the parts that have succeeded",
        listings.accepted,
        " if name not in finished",
        "",
        noticed_by=_by_twins("repeated_work", "payload", "params"),
    ),
    Mutation(
        "a deploy deletes a removed job with its failed triggers",
        retiring.owed_count,
        " + triggered_count",
        "",
        noticed_by=_by_twins("lost_work", "rename", "removal", "staging"),
    ),
    Mutation(
        "a job that a rollback removes is not held",
        retiring.retire,
        "if is_shut(state, job.name, job.template.queue):",
        "if False:",
        noticed_by=_by_twins("extra_calls", "rename"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
