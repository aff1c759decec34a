"""Plays a seed with and without its bad deploy, and compares the calls of the handlers."""

from collections import Counter
from datetime import datetime

from tests.product_sim.definitions import LISTING
from tests.product_sim.swarm.bad_deploys.edits import Undo
from tests.product_sim.swarm.bad_deploys.handlers import REPEATING
from tests.product_sim.swarm.bad_deploys.plan import FOLLOWER, JOB, OTHER_TEAM, RENAMED, Plan, at
from tests.product_sim.swarm.bad_deploys.simulation import Play
from tests.scheduler_sim.simulation import Violation


def play(seed, *, verbose=False):
    """Returns the play with the bad deploy, or raises Violation."""
    plan = Plan(seed)
    plain = Play(plan, verbose, is_bad=False).play()
    bad = Play(plan, verbose, is_bad=True).play()
    for check in extra_calls, lost_work, repeated_work, changed_keys, other_team:
        if found := sorted(set(map(str, check(plain, bad)))):
            violation = Violation(
                f"seed {seed}: {check.__name__}: after a bad {plan.edit.field}: {found[:4]}\n"
                f"replay: python -m {Play.package} --replay {seed}"
            )
            violation.trace = plain.trace + bad.trace
            raise violation
    return bad


def extra_calls(plain, bad):
    """After the stop, no handler gets work or input that it would not have got anyway."""
    expected = {(work, call.given) for call in plain.calls for work in call.work}
    expected |= _evicted_parts(plain, bad)
    # A follower cannot tell that the run before it should not have existed.
    ended = {label for call in _before_stop(bad, JOB) for label in call.labels}
    if _follows_any_end(bad):
        ended |= bad.undoing.held | bad.undoing.undone
    for call in bad.calls:
        is_renamed = call.run.startswith(RENAMED) and bad.plan.edit.undo is not Undo.FINISH
        if call.phase == "stopped" and is_renamed:
            yield call.run
        for work in _own_work(call) if call.phase == "stopped" else ():
            job, label, _ = work
            if (work, call.given) not in expected and not (job == FOLLOWER and label in ended):
                yield work, call.given


def _evicted_parts(plain, bad):
    """Only the bad play may still have a failed run to repair. Its input must be the same."""
    inputs = {
        (call.job, call.labels[0], call.given)
        for call in plain.calls
        if (call.job, call.labels[0]) in plain.undoing.evicted
    }
    return {
        (call.work[0], call.given)
        for call in bad.calls
        if (call.job, call.labels[0], call.given) in inputs
    }


def _own_work(call):
    """A run from before the bad deploy is still one call if later times were merged into it."""
    first = call.labels[0]
    is_earlier = isinstance(first, datetime) and first <= at(1)
    return call.work[:1] if is_earlier else call.work


def lost_work(plain, bad):
    """All work is done, unless the team was told, or the bad deploy finished it before the stop."""
    plan, undoing = bad.plan, bad.undoing
    finished = {
        label for call in _before_stop(bad, JOB) if call.has_succeeded for label in call.labels
    }
    for job, label, part in _successes(plain).keys() - _successes(bad).keys():
        if job == JOB and label in finished - undoing.unfinished:
            continue
        if part == LISTING or not undoing.left.isdisjoint({(job, label), (JOB, label)}):
            continue
        is_in_bad_period = isinstance(label, datetime) and label <= at(plan.back_hour)
        if not (plan.edit.undo is Undo.BY_HAND and is_in_bad_period):
            yield job, label, part


def repeated_work(plain, bad):
    """No success is repeated, apart from those of a job that follows each end of a run."""
    allowed = _successes(plain)
    if bad.plan.edit.field == "after":  # What ran after a failure runs again after the repair.
        early = (call for call in bad.calls if call.job == JOB and call.phase == "bad")
        allowed.update(work for call in early if call.has_succeeded for work in call.work)
    twice = {label for (job, label, _), count in allowed.items() if job == JOB and count > 1}
    for work, count in _own_successes(bad).items():
        job, label, part = work
        if part == LISTING or label == REPEATING or (job == FOLLOWER and _may_follow_twice(bad)):
            continue
        if count > max(1, allowed[work]) and not (job == FOLLOWER and label in twice):
            yield work


def changed_keys(plain, bad):
    keys = {}
    for call in bad.calls:
        if keys.setdefault((call.run, call.part), call.key) != call.key:
            yield call.run, call.part


def other_team(plain, bad):
    """Its calls are the same, and only its own edit changes the default of a waiting run."""
    one, other = (
        {(*call.work, call.given) for call in each.calls if call.job.startswith(OTHER_TEAM)}
        for each in (plain, bad)
    )
    yield from one ^ other
    tiers = {"timer": "paid", "retried": "all"}
    for label, tier in tiers.items():
        if not any(label in work and repr(tier) in given for work, *_, given in other):
            yield f"its run {label} did not get the tier {tier}"


def _successes(sim):
    return Counter(work for call in sim.calls if call.has_succeeded for work in call.work)


def _own_successes(sim):
    """A host's retried child still covers the times that it took over, as the repair warns."""
    if not (sim.plan.good.get("each_host") or sim.plan.bad.get("each_host")):
        return _successes(sim)
    return Counter(call.work[-1] for call in sim.calls if call.has_succeeded)


def _before_stop(sim, job):
    return [call for call in sim.calls if call.job == job and call.phase != "stopped"]


def _follows_any_end(sim):
    return (sim.plan.follower or {}).get("after", "").endswith(":any")


def _may_follow_twice(sim):
    """A repair of a period also repeats whatever needs a repaired time."""
    return _follows_any_end(sim) or sim.plan.edit.undo is Undo.PERIOD
