"""Plays one history twice: with workers that are always there, and with workers a day late.

The harness takes its virtual clock, shards and terminal from the seeds of undone work. It looks
into the nodes only to find the next instant at which anything is due. The model never does.
"""

import asyncio
import contextlib
import itertools
import math
import random
from collections import Counter
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta

from tests.product_sim import site
from tests.product_sim.rules import actions, releases, screens
from tests.product_sim.rules.handlers import TeamWorker
from tests.product_sim.rules.model import DAY, ROLLED_BACK_LIST, Model, State
from tests.product_sim.rules.releases import CALENDAR, PING, QUEUE, REMIND, TEAM
from tests.product_sim.undone import simulation, terminal
from tests.product_sim.undone.simulation import FORGETTING
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Loop
from tests.scheduler_sim.simulation import Violation
from tests.support import bounds
from tocsin import Calendar
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.calendar import CalendarDates
from tocsin.client import AsyncClient
from tocsin_node.core import snapshot

RULES = 1, 2, 3, 4, 5
STEPS = 9
HOUR = timedelta(hours=1)
NEVER = date(2030, 1, 1)  # A calendar cannot be empty.
REPAIRS_MAX = 4  # at the end: a job, its follower, and their gaps
# Summer, when Berlin's first hours are another date in UTC, and the days before the clocks change.
STARTS = (2027, 7, 1), (2027, 7, 1), (2027, 3, 10), (2027, 3, 24), (2027, 10, 27), (2027, 11, 3)
ROWS_BOUND = "rules.undone_work.undone.ENTRIES_MAX"
# The bounds on the work of jobs. The others limit requests, events, access, or the cluster itself.
LOWERED = (
    *("batch.", "payloads.", "snapshot.", "transfer.", "undone.TIMES_MAX"),
    *("store.due.", "store.interning.", "store.lines.", "store.shelves.", "store.sorted_ints."),
    *("store.state.", "store.ledger.", "store.retention.RESULTS_MAX", "store.pruned_heap."),
    *("rules.fan_out.parents.", "rules.pipelines.repairs."),
    *("rules.policies.", "rules.pauses.holds.", "rules.by_request.keyed."),
    *("rules.definitions.retiring.", "rules.kernel.deleting.", "rules.kernel.jobs."),
    *("rules.resources.eviction.SHELVED_MAX", "rules.resources.eviction.SPARED_MAX"),
    *("rules.undone_work.folding.", "rules.undone_work.undone_runs.", ROWS_BOUND),
)


def play_twice(seed, *, rules=RULES, verbose=False):
    """Returns the first play, or raises Violation."""
    punctual = Play(seed, rules, verbose, is_late=False).play()
    late = Play(seed, rules, verbose, is_late=True).play()
    for name, work in punctual.model.work.items():
        other = late.model.work.get(name)
        is_excused = name in late.refused or late.is_written_off(work)
        if 2 in rules and work.state is State.DONE and other is None and not is_excused:
            raise Violation(f"seed {seed}: rule 2: with late workers, {work} is never owed")
    return punctual


class Play(simulation.Simulation):
    package = "tests.product_sim.rules"
    worker_type = TeamWorker

    def __init__(self, seed, rules, verbose, *, is_late):
        super().__init__(seed, (), verbose)
        self.is_late = is_late
        self.rows = []  # at the last review
        self.refused = set()  # the triggers that the cluster did not accept
        self.call_counts = Counter()
        self.repeated_days = set()
        self.shown_repair = None  # the plan in a dialog that is still open
        self._rules = rules
        self._orders = itertools.count(1)
        self._hangs = []
        self._deferred = None
        self._return_time = None  # of the late workers
        self._draw(random.Random(f"rules {seed}"))

    def _draw(self, rng):
        self.steps = [each for group in rng.sample(actions.GROUPS, 2) for each in group]
        self.steps += rng.sample(actions.FAULTS, rng.choice((0, 1, 1)))
        self.has_calendar = actions.edit_calendar in self.steps
        self.is_synced = rng.random() < 0.5
        dismisses = actions.dismiss in self.steps
        self.fate_weights = (
            10,
            rng.choice((3, 6) if dismisses else (1, 3, 6)),
            1,
            rng.choice((0, 0, 1)),
        )
        # The team dismisses a renamed job's times by the clock, and a holiday ends at midnight.
        may_have_jitter = not (self.has_calendar or actions.rename_and_roll_back in self.steps)
        self.release = releases.Release(
            hour=rng.choice(actions.HOURS),
            zone=rng.choice(actions.ZONES),
            word=rng.choice(("today", "today", "yesterday")),
            jitter_hours=rng.choice((0, 0, 3)) if may_have_jitter else 0,
            parts=rng.choice(("fixed", "listed", *[""] * (1 if dismisses else 2))),
            on_excluded=rng.choice(("skip", "next")) if self.has_calendar else "",
            keep_runs=rng.choice((None, 1, 2)),
            overlap=rng.choice(("allow", "allow", "queue_one", "per_key")),
            is_order_written=rng.random() < 0.5,
        )
        self._first_day = datetime(*rng.choice(STARTS), tzinfo=UTC)
        self.retention_days = rng.choice((2, 2, 30)) if actions.wait_long not in self.steps else 2
        self.limits = {
            "runs_per_job": rng.choice((1, 2, 100)),
            "finished_runs": rng.choice((6, *[1_000] * 5)),
            "run_retention": f"{self.retention_days}d",
        }
        self.config = site.config(self.limits)
        share = rng.choice((0, 0.3, 0.7))
        self.bounds = {
            name: bound.low
            for name, bound in bounds.BOUNDS.items()
            if name.startswith(LOWERED) and random.Random(f"{self.seed} {name}").random() < share
        }
        is_low = {"older": ROWS_BOUND in self.bounds, "dropped": self.limits["finished_runs"] == 6}
        self._count_kinds = {kind for kind in is_low if is_low[kind]}

    # For handlers and the model

    def started(self, call, run):
        self.history.starts.append(call)
        self._running.add(run)
        self._tell(self.model.started, call)

    def ended(self, call, run):
        self._running.discard(run)
        if not self._closed:
            self._tell(self.model.ended, call)

    def _tell(self, method, call):
        if self._deferred is None:
            method(call)
        else:
            self._deferred.append((method, call))

    @contextlib.contextmanager
    def calls_deferred(self):
        """A handler can be called before its trigger has returned."""
        self._deferred = []
        yield
        deferred, self._deferred = self._deferred, None
        for method, call in deferred:
            method(call)

    async def hang(self, worker):
        ended = asyncio.Event()
        self._hangs.append((worker, ended))
        await ended.wait()

    def report(self, rule, message):
        if rule in self._rules:
            self.fail(f"rule {rule}{', with late workers' * self.is_late}: {message}")

    def is_written_off(self, work):
        """Whether a person or a policy has ended the day that `work` would follow."""
        return any(w.state is not State.DONE for w in self.model.of(releases.BILL, work.label))

    # For actions

    @property
    def has_currency_param(self):
        return bool(self.release.currency) and REMIND not in self.release.absent

    @property
    def has_one_schedule(self):
        return len(self._schedules) == 1

    @property
    def has_one_zone(self):
        return len({zone for _, zone in self._schedules}) == 1

    @property
    def has_steady_schedule(self):
        return self.has_one_schedule or self.now() - self._move_time > 2 * DAY

    def next_order(self):
        return f"order-{next(self._orders)}"

    def command(self, line, *, codes=(0,)):
        return self.terminal.run(line, codes=codes)

    def deploy(self, release):
        self.note(f"deploy {release}")
        before, self.release = self.release, release
        if (before.hour, before.zone) != (release.hour, release.zone):
            self._move_time = self.now()
        if REMIND in release.absent - before.absent:
            self._removal_time = self.now()
        self._schedules.add((release.hour, release.zone))
        self.model.pass_to(self.now())
        self.model.deployed(release)
        releases.deploy(self.terminal, release, is_synced=self.is_synced)

    def roll_back(self, release):
        """Follows "Undo a bad deploy" in guide/deploying.md, up to the repair."""
        was_paused = TEAM in self.model.paused
        self.pause(TEAM)
        self.deploy(release)
        if f"job reconcile {TEAM}/" in self.terminal.output:
            self._reconcile()
        if not was_paused:
            self.resume(TEAM)

    def _reconcile(self):
        """It holds a job whose parts a bad definition has listed. `recover` lists them again."""
        if not self.command(f"job reconcile {TEAM}/ --yes", codes=(0, 1)):
            return
        if ROLLED_BACK_LIST not in self.terminal.output:
            self.fail(f"job reconcile has failed: {self.terminal.output}")
        if releases.BILL not in self.model.paused:
            self.command(f"job resume {releases.BILL}")

    def set_holidays(self, holidays):
        self.note(f"holidays: {' '.join(map(str, sorted(holidays)))}")
        self.model.calendar_edited(holidays)
        dates = [CalendarDates(first=day) for day in sorted(holidays | {NEVER})]
        zone, description = self.release.zone, f"as of {self.now()}"
        self.client.apply_calendar(
            Calendar(name=CALENDAR, dates=dates, time_zone=zone, description=description)
        )
        self.rest()

    def pause(self, name):
        self.rest()
        self.command(f"{'namespace' if name == TEAM else 'job'} pause {name}")
        self.model.paused.add(name)

    def resume(self, name, *, skip=False):
        self.model.paused.remove(name)
        if skip:
            self.model.skipped(name)
        if name != TEAM:
            self.command(f"job resume {name}{' --skip' * skip}")
        elif self.command(f"namespace resume {TEAM}", codes=actions.ANY_REFUSAL):
            self._reconcile()  # The refusal advises it.
            self.command(f"namespace resume {TEAM}")

    def trigger_refused(self, work):
        """A removed task accepts the triggers of old processes for a day."""
        if work.job not in self.release.absent or self.now() < self._removal_time + DAY:
            self.report(2, f"the trigger of {work} was refused")
        self.refused.add((work.job, work.label, work.part))

    def send_snapshots(self):
        """The followers take the leader's snapshot, so the next leader starts from one."""
        for group in self.cluster.live:
            data = snapshot.snapshot(group.leader.group.replica.state)
            for node in group.nodes.values():
                if node is not group.leader and not node.dead:
                    group.catch_up(node)
                    node.loop.perform(node.group.replica.restore(snapshot.loading._split(data)))

    def end_hangs(self):
        while self._hangs:
            while self._hangs:
                worker, ended = self._hangs.pop()
                worker.handler_loop.call_soon(ended.set)
            self.rest()

    def stop_for(self, duration_ms):
        for group in self.cluster.live:
            group.stop()
            group.elect_soon()
        self.world.skipped_ms += duration_ms

    # Time

    def rest(self):
        """Lets the short backoffs pass, until nothing more is called."""
        count = None
        while count != len(self.history.starts):
            count = len(self.history.starts)
            self.pass_time(20_000)
        self.model.pass_to(self.now())

    def wait(self, hours):
        """Requests are made at twenty past the hour, so they keep away from every due time."""
        self.review()
        if not hours:
            return
        if self.is_late and self.model.has_workers and self.faulty:
            self._stop_workers()
        self.pass_until(self.now().replace(minute=20, second=0, microsecond=0) + hours * HOUR)
        self.review()
        if not self.model.has_workers and self.now() >= self._return_time:
            self._start_workers()
            self.review()

    def _next_time_ms(self, after):
        return math.inf  # No action waits for the next scheduled time.

    def pass_until(self, end):
        self.pass_time(max(0, round((end - self.now()).total_seconds() * 1_000)))

    def review(self):
        """Owed work runs, is listed, or waits for a reason that the rules allow."""
        self.rest()
        if not self._unexplained():
            return
        self._settle(simulation.IDLE)
        self.rest()
        for work in self._unexplained()[:1]:
            if self._is_ready(work):
                self.report(5, f"{work} waits for no reason")
            else:
                self.report(2, f"{work} is owed, but it neither runs nor is listed")
        self.run_for(0)

    def _is_ready(self, work):
        """Only decides which rule is broken: whether the cluster still has a run for a trigger."""
        runs = self.client.list_runs(work.job) if isinstance(work.label, str) else ()
        waiting = [run for run in runs if run.name == work.run and not run.end_time]
        self.note(f"waiting: {waiting}")
        return bool(waiting)

    def _unexplained(self):
        self.rows = list(self.client.list_undone(f"{TEAM}/"))
        for row in self.rows:
            self.note(f"listed: {row.job} {row.kind} {row.run} {row.from_time} {row.parts}")
            if row.kind in self._count_kinds:
                self.model.counted(row, self.rows)
        self.model.check_held(self.rows)
        self.model.has_full_worker = any(w.is_small and w.call_count for w in self.workers)
        return self.model.unexplained(self.rows)

    def _is_at_rest(self):
        leased = set()
        for group in self.cluster.live:
            if not (group.leader and group.leader.group.leadership.serves):
                return False
            state = group.leader.group.replica.state
            owned = [team for team in self.teams if state.sharding.owns(team)]
            connected = len(list(group.leader.group.dispatcher.workers()))
            if state.is_time_provisional or (owned and connected < len(self.workers)):
                return False
            leased.update(name for name in state.leases if site.team_of(name) in owned)
        return leased == self._running and self.world.now >= self._calm_time

    # Workers

    def _start_workers(self):
        self.note("the workers start")
        self.worker_type(self, is_small=True)
        self.worker_type(self, is_small=False)
        self.model.has_workers = True

    def _stop_workers(self):
        self.end_hangs()
        self.note("the workers stop")
        for worker in self.workers:
            worker.handler_loop.call_soon(worker.worker.drain)
        self._expect(lambda: not self.workers, "a worker never exits")
        self.model.has_workers = False
        self._return_time = self.now() + DAY

    # Phases

    def start(self):
        self.note(f"{'late' if self.is_late else 'punctual'} workers; {self.limits}; {self.bounds}")
        self.world.skipped_ms += round((self._first_day - self.now()).total_seconds() * 1_000)
        self.cluster = simulation.Cluster(self)
        self.endpoint = Endpoint(self, Loop(self))
        self._admin = AsyncClient(self.endpoint.pool(site.ROOT_TOKEN), timeout=60)
        self.terminal = terminal.Terminal(self, TEAM, site.ROOT_TOKEN)
        self.client = self.terminal.client
        self.pass_time(20 * 60_000)
        self._create_models()
        self._schedules = set()
        self._move_time = self._removal_time = self.now()
        teams = [NamespacePolicy(team, [QUEUE]) for team in self.teams]
        self.client.apply_access(AccessPolicy(namespaces=teams))
        self.client.apply_job(PING, handler="ping", queue=QUEUE)
        self._start_workers()
        if self.has_calendar:
            self.set_holidays(frozenset())
        self.deploy(self.release)
        self.wait(24)

    def _create_models(self):
        self.model = Model(self.release, self.now(), self.report)

    def random_steps(self):
        for number in range(STEPS):
            rng = random.Random(f"step {self.seed} {number}")
            action = rng.choice(self.steps)
            hours, ends_hangs = rng.choice((1, 1, 4, 11, 24)), rng.random() < 0.6
            self.note(f"-- {action.__name__}")
            action(self, rng)
            if actions.repair in self.steps:
                self.rest()
                self.shown_repair = screens.open_repair_dialog(self)
            self.wait(hours)
            if ends_hangs:
                self.end_hangs()

    def recover(self):
        """The team brings everything back, and repairs. Then nothing may be owed."""
        self.note("-- healed")
        self.faulty = False
        if not self.model.has_workers:
            self._start_workers()
            self.rest()  # The model cannot tell which definition a run that races a deploy gets.
        self.end_hangs()
        if self.release.absent:
            self.deploy(replace(self.release, absent=frozenset()))
        if any(work.gives_params for work in self.model.owed() if work.job == REMIND):
            self.deploy(replace(self.release, currency=self.release.currency or "EUR"))
        if self.model.holidays:
            self.set_holidays(frozenset())
        for name in sorted(self.model.paused):
            self.resume(name)
        self.wait(31)  # the longest timer
        for work in self.model.owed():
            if work.is_refused:
                self.model.written_off([work])
                self.command(f"job dismiss {work.job} --run {work.run} --yes")
        for row in [row for row in self.rows if row.reason == ROLLED_BACK_LIST]:
            relist = f"job repair {row.job} --run {row.run} --relist --yes --no-wait"
            self.command(relist, codes=actions.REPAIRED)
            self.review()
        refusals = []
        for _ in range(REPAIRS_MAX):
            if self.rows:
                gap = " --gap" * any(row.kind == "gap" for row in self.rows)
                self.command(f"job repair {TEAM}/{gap} --yes --no-wait", codes=actions.REPAIRED)
                refusals = self.terminal.output.splitlines()
                self.review()
        if not FORGETTING.isdisjoint(self.bounds):
            self.model.results_forgotten()
        for work in self.model.due():
            if not (work.may_lack_result and any("no longer known" in row for row in refusals)):
                self.report(2, f"no repair finishes {work}")
        self.run_for(0)
