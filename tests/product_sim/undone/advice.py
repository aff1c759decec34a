"""Oracle 2: the printed commands finish the work, repeat no success, and change no key.

The repair of any period must keep those last two promises too.
"""

import random
from collections import defaultdict
from datetime import timedelta

from tests.product_sim.undone.jobs import RENAMED
from tests.product_sim.undone.model import LISTING, RESULTS_KEPT

HOUR_MS = 3_600_000
ROUNDS_MAX = 5  # A repair can release work that hangs behind it, or that is reported later.
# A refusal is no harm. A usage error means that the command cannot be pasted.
EXIT_CODES = [code for code in range(131) if code != 2]


class Effects:
    """What the handlers have done for each job, scheduled time and part."""

    def __init__(self, sim):
        self._sim = sim
        self._keys = defaultdict(set)
        self._successes = {}

    def started(self, call):
        sim = self._sim
        job = sim.model.jobs[call.job]
        is_asked = call.first or call.run in job.work or job.spec.after
        if sim.following and not is_asked:
            sim.report("Advice", f"{sim.following} starts {call.run}, which nobody is owed")
        for piece in self._pieces(call):
            keys = self._keys[call.job, *piece]
            keys.add(call.key)
            if len(keys) > 1:
                self._report(call, piece, f"has had the keys {sorted(keys)}")

    def ended(self, call):
        if call.result != "succeeded":
            return
        for piece in self._pieces(call):
            first = self._successes.setdefault((call.job.removesuffix(RENAMED), *piece), call)
            if first is not call:
                self._report(call, piece, f"succeeds in {first.run}, and again in {call.run}")

    def _pieces(self, call):
        model = self._sim.model
        if call.part == LISTING or model.jobs[call.job].spec.after_any:
            return []
        return [(str(work.time or work.run), call.part) for work in model.covered_by(call)]

    def _report(self, call, piece, what):
        cause = f", after {self._sim.following}" if self._sim.following else ""
        self._sim.report("Advice", f"{call.job} {' '.join(piece).strip()} {what}{cause}")


def finish_the_work(sim):
    """What a team does once its handlers are healed. Attempts that hang still hang."""
    sim.wait(5 * HOUR_MS)
    rng = random.Random(f"periods {sim.seed}")
    for team in sim.teams:
        if rng.random() < 0.5:
            _repair_some_period(sim, team, rng)
        _follow_all(sim, team)
        _decide_gaps(sim, team)
        _follow_all(sim, team)
        for work, why in _left(sim, team):
            sim.report("Advice", f"{work} is still undone ({why}) after all advice was followed")
        _follow(sim, team, f"tocsin job repair {team}/ --from 2020-01-01", "the manual")
    sim.run_for(0)


def _repair_some_period(sim, team, rng):
    """That also runs the times that are not listed, of which none may get a second key."""
    names = (job.spec.name for job in sim.model.present(team) if job.spec.cron)
    parents = [f"{team}/", *names]
    period = timedelta(milliseconds=sim.schedule.period_ms)
    first = sim.now() - rng.randint(1, 2 * sim.schedule.steps) * period
    last = first + rng.randint(0, sim.schedule.steps) * period
    command = f"tocsin job repair {rng.choice(parents)} --from {first:%FT%TZ} --to {last:%FT%TZ}"
    _follow(sim, team, command, "the manual")


def _follow_all(sim, team):
    """The first round also follows old advice, from anywhere in the history."""
    terminal = sim.terminals[team]
    for _ in range(ROUNDS_MAX):
        if not (terminal.advice or any(_left(sim, team))):
            return
        read_everything(sim, team)
        advice, terminal.advice = list(terminal.advice.items()), {}
        sim.rng.shuffle(advice)
        for command, source in advice:
            _follow(sim, team, command, source)
        if not any(_left(sim, team)):
            terminal.advice.clear()


def _follow(sim, team, command, source):
    sim.following = f"`{command}` from `{source}`"
    asks = command.startswith(("tocsin job repair", "tocsin job reconcile"))
    asks |= " --filter " in command
    if command.startswith("tocsin run retry") and sim.dismissed.has(command.split()[3]):
        sim.terminals[team].run(command, codes=range(1, 131))  # It asks, and nobody confirms.
        sim.following = ""
        return
    if command.startswith("tocsin run cancel"):
        sim.note_cancellation(command.split()[3])
    sim.terminals[team].run(command + " --yes" * asks, codes=EXIT_CODES)
    sim.review()
    sim.following = ""


def read_everything(sim, team):
    terminal = sim.terminals[team]
    for job in sim.model.present(team):
        terminal.run(f"job get {job.spec.name}")
    terminal.run("doctor --team", codes=(0, 8))
    terminal.run(f"job audit {team}/")
    terminal.run(f"job list {team}/")
    sim.read_undone_page(team)


def _decide_gaps(sim, team):
    """Only a person can know whether a renamed job has done the work of a gap."""
    for job in sim.model.present(team):
        name = job.spec.name
        gap = [work for work in job.entered if work.entry.why == "gap"]
        if gap and f"{name}{RENAMED}" in sim.model.jobs:
            for row in sim.rows_of(job):
                if row.kind == "gap":
                    sim.dismiss_period(job, row.from_time, row.to_time)
        elif gap:
            sim.repair_gap(name)


def _left(sim, team):
    """Yields the work that advice should have finished, with its state."""
    model = sim.model
    for job in model.present(team):
        if _hangs_within_allowance(sim, job):
            continue
        for work in job.work.values():
            if work.running:
                yield work, "hung"
            elif work.entry and work.entry.is_certain and not _needs_a_person(sim, job, work):
                yield work, work.entry.why


def _hangs_within_allowance(sim, job):
    """Whether an attempt hangs that is not yet stuck, because a success once took that long."""
    hung = (call for work in job.work.values() if not work.is_stuck for call in work.running)
    return any(sim.now() - call.start < 3 * job.slowest for call in hung)


def _needs_a_person(sim, job, work):
    """Whether no repair can be safe or succeed, so that the work can only be dismissed."""
    if sim.model.lacks_input(job, work):
        return True  # The upstream time is judged by itself.
    if work.entry.why == "gap" and f"{work.job}{RENAMED}" in sim.model.jobs:
        return True
    upstream = sim.model.jobs.get(job.spec.after)
    if work.entry.why == "gap" and upstream and not upstream.at(work.time).is_done:
        return True  # The upstream time is judged by itself.
    if work.entry.why == "gap" and upstream and sim.now() - work.time > RESULTS_KEPT:
        return True  # The upstream job's result may be unknown.
    if work.entry.why == "gap" and upstream and _has_lost_result(upstream, work.time):
        return True
    if sim.model.may_lack_result(job, work) and (job.spec.needs or not work.calls):
        return True  # Its input may be unknown.
    return work.time is None and _may_lose_input(sim, job) and sim.is_evicted(work.run)


def _may_lose_input(sim, job):
    """guarantees.md: only a deletion or a full cluster evicts a listed run."""
    return bool(job.returned_at) or sim.limits["finished_runs"] < 1_000


def _has_lost_result(job, time):
    """history.md: deleting a job deletes its results. A repair of tolerated parts adds none."""
    work = job.at(time)
    is_older = [call.start < job.results_since for call in work.calls.values()]
    return all(is_older) or (any(is_older) and work.was_tolerated)
