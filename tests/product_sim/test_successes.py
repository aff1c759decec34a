"""Plays each simulation with subscriptions to `succeeded`. notifications.md has the rules."""

from collections import Counter

import pytest

from tests.product_sim import simulation, site
from tests.product_sim.checks.check import Check
from tests.product_sim.long import simulation as long
from tests.product_sim.restored import story
from tests.product_sim.sharded import busy
from tests.support.bounds import lowered
from tests.support.successes import check_entry, result_of
from tocsin import Job, Notify

pytestmark = pytest.mark.slow

OWN, ALL = "alpha/pager-successes", "admin/all-successes"
NAMED = ("alpha/a", "alpha/b", "alpha/e")
LIMITS = {"pending_runs": 1_000, "runs_per_job": 100, "finished_runs": 1_000}


def subscription(name, handler="receive", queue="alpha", **options):
    return Job(name=name, handler=handler, queue=queue, notify=Notify(["SUCCEEDED"], **options))


class Successes(Check):
    """Each success arrives once, through faults and moves, with output only where it was asked."""

    def __init__(self, sim):
        super().__init__(sim)
        self.owed = Counter()

    def ended(self, run):
        if run.state == "SUCCEEDED" and not (run.parent or run.life.deleted):
            self.owed[ALL, run.name, False] += 1
            if run.life.name in NAMED and _prints(run.name):
                self.owed[OWN, run.name, True] += 1

    def awaited(self):
        heard = Counter(self.sim.heard.values())
        assert not heard - self.owed, f"twice or without a cause: {heard - self.owed}"
        return [f"{each} has not arrived" for each in self.owed - heard]


def _prints(run):
    return sum(run.partition("@")[0].encode()) % 2


def play(seed, module=simulation):
    class History(module.Simulation.history_type):
        def returned(self, call):
            call.result = result_of(f"printed {sim.number()}" * _prints(call.run))
            return call.result

        def _subscription_stored(self, name, record):
            if not name.startswith((OWN, ALL)):
                super()._subscription_stored(name, record)
            elif name not in (OWN, ALL):
                sim.heard[name] = record.job, record.event.run, bool(record.event.output)

    class Simulation(module.Simulation):
        history_type = History

    async def subscribe(*_):
        create = sim.users["admin"].client.create_job
        await create(subscription(ALL, queue="notifications", all_namespaces=True))
        await create(subscription(OWN, jobs=NAMED, only_with_output=True, include_output=True))

    def script(_):
        sim.do(subscribe)
        sim.random_steps()

    sim = Simulation(seed, (*module.CHECKS, Successes), False, LIMITS)
    sim.heard = {}
    if module is not busy:
        return sim.play(script).heard
    with busy.stand_ins(sim):
        return sim.play(script).heard


@pytest.mark.parametrize("module", [simulation, busy], ids=["one group", "shards"])
def test_each_success_arrives_once(module):
    assert {each[0] for seed in range(8) for each in play(seed, module).values()} == {OWN, ALL}


def play_long(seed):
    """Nobody delivers, so the backlog fills and stays full."""

    class History(long.History):
        def _apply(self, entry):
            super()._apply(entry)
            check_entry(self.state)
            assert len(self.state.pending.get(ALL, ())) <= 50

        def _job_stored(self, name, job):
            if name != ALL:
                super()._job_stored(name, job)

        def _run_stored(self, name, run):
            if not name.startswith(ALL):
                super()._run_stored(name, run)

    class Simulation(long.Simulation):
        history_type = History

        def start(self):
            super().start()
            job = subscription(ALL, queue="notifications", all_namespaces=True)
            self._complete(self.users["admin"].client.create_job(job))

    with lowered(long.OTHER_BOUNDS | {"rules.events.notifications.SUCCESSES_MAX": 50}):
        return Simulation(seed, long.CHECKS + long.VIEWS, False).play().history.state


def test_the_backlog_stays_bounded_for_400_days():
    assert play_long(0).dropped_events[ALL].count


def play_restored(seed, sharded=False):
    """After a recovery, what ran again is reported once, and what was skipped is not reported."""

    def script(sim):
        sim.client.create_job(subscription(OWN, "one", "red"))
        told = story.Story(sim)
        before, restore = set(), sim.cluster.restore

        def note_unsent(backup, incarnation):
            runs = (run for state in backup.values() for run in state.runs.values())
            before.update(run.event.run for run in runs if run.event and not run.end_index)
            restore(backup, incarnation)

        sim.cluster.restore = note_unsent
        told.restore_cluster()
        done = [run for run in sim.history.ended.values() if run.state == "SUCCEEDED"]
        own = (run for run in done if site.team_of(run.job) == "alpha")
        owed = [*before, *(run.name for run in own if not (run.event or run.origin.child))]
        heard = [run.event.run for run in done if run.event]
        assert sorted(heard) == sorted(owed)
        assert heard

    story.Simulation(seed, sharded, False).play(script)


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("seed", range(6))
def test_a_recovery_reports_what_ran_and_what_the_backup_had_not_sent(seed, sharded):
    play_restored(seed, sharded)
