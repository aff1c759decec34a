"""What a team does. An action takes the same time and makes the same requests in both plays,
except for decisions about work that is listed in only one of them.
"""

from dataclasses import replace
from datetime import date, timedelta
from zoneinfo import ZoneInfo

from tests.product_sim.rules import screens
from tests.product_sim.rules.handlers import BAD_INPUT
from tests.product_sim.rules.model import DAY, State, Work
from tests.product_sim.rules.releases import (
    BILL,
    CUSTOMERS,
    EXPORT,
    HOOK,
    PING,
    REMIND,
    REPORT,
    TEAM,
)
from tests.product_sim.undone.actions import strike_soon
from tocsin.errors import NotFound

ZONES = "Europe/Berlin", "America/New_York", "Asia/Tokyo", "Pacific/Honolulu", "UTC"
HOURS = 0, 1, 5, 9, 17, 23
REPAIRED = 0, 10  # exit codes
ANY_REFUSAL = 0, 1, 2, 4
TIMER_KEYS = "", "a", "a", "b"


# Triggers


def set_timers(sim, rng):
    for _ in range(rng.randint(1, 3)):
        given = {"order": sim.next_order()}
        if rng.random() < 0.6:
            given["currency"] = "JPY"
        if rng.random() < 0.2:
            given["lines"] = [{"sku": number} for number in range(rng.choice((3, 600)))]
        hours = rng.choice((None, 0, 2, 9, 30))
        as_param = ["currency"] if rng.random() < 0.5 and sim.has_currency_param else []
        _trigger(sim, REMIND, given, as_param, key=rng.choice(TIMER_KEYS), hours=hours)


def cancel_key(sim, rng):
    key = rng.choice(TIMER_KEYS[1:])
    if REMIND not in sim.release.absent:
        sim.client.cancel_by_key(REMIND, key)
        sim.model.written_off([work for work in sim.model.of(REMIND) if work.key == key])


def send_hooks(sim, rng):
    for _ in range(rng.randint(2, 4)):
        given = {"order": sim.next_order(), "customer": rng.choice(CUSTOMERS[:2])}
        _trigger(sim, HOOK, given, ["customer"])


def misspell_an_argument(sim, rng):
    _trigger(sim, REMIND, {"order": sim.next_order(), "curency": "JPY"})
    _trigger(sim, REMIND, {"order": sim.next_order()})


def send_bad_inputs(sim, rng):
    """One worker is full of a long run, and several runs fail on the other."""
    _trigger(sim, EXPORT, {"order": sim.next_order()})
    sim.rest()
    for _ in range(rng.choice((2, 6))):
        _trigger(sim, REMIND, {"order": BAD_INPUT + sim.next_order()})
    sim.rest()
    _trigger(sim, PING, {"order": sim.next_order()})
    send_hooks(sim, rng)


def try_one_run(sim, rng):
    """Rule 4: "You can start one run during a pause by asking for that explicitly." """
    _trigger(sim, REMIND, {"order": sim.next_order()}, ignores_pause=REMIND in sim.model.paused)


def _trigger(sim, job, given, as_params=(), *, key="", hours=None, ignores_pause=False):
    """A timer is due at ten to the hour, when nobody makes a request."""
    now = sim.now()
    at = None
    if hours is not None:
        at = now.replace(minute=50, second=0, microsecond=0) + timedelta(hours=hours)
    args = {name: value for name, value in given.items() if name not in as_params}
    params = {name: value for name, value in given.items() if name in as_params}
    sim.note(f"trigger {job} with {args!s:.80} and {params}, key {key!r}, at {at}")
    work = Work(job, given["order"], "", at or now, given, key=key, is_for_now=at is None)
    work.line = given.get("customer", "")
    work.is_refused = "curency" in given
    work.gives_params = bool(params)
    work.ignores_pause = ignores_pause
    options = {"key": key or None, "at": at} | ({"ignore_pause": True} if ignores_pause else {})
    with sim.calls_deferred():
        try:
            run = sim.client.trigger(job, args=args, params=params, **options)
        except NotFound:
            sim.trigger_refused(work)
            return
        work.run = run.name
        sim.model.triggered(work, has_replaced=run.replaced)


# Deploys


def edit_input(sim, rng):
    """Changes an argument, or whether and how `currency` is a parameter, while timers wait."""
    set_timers(sim, rng)
    sim.rest()
    name, values = rng.choice((("url", "abc"), ("currency", ("", "EUR", "CHF"))))
    others = [value for value in values if value != getattr(sim.release, name)]
    _edit(sim, rng, **{name: rng.choice(others)})


def edit_description(sim, rng):
    _edit(sim, rng, description=f"version {rng.randrange(100)}")


def move_hour(sim, rng):
    _edit(sim, rng, hour=rng.choice(HOURS))


def move_zone(sim, rng):
    if not sim.has_calendar:  # whose dates are those of one zone
        _edit(sim, rng, zone=rng.choice(ZONES))


def change_calendar_policy(sim, rng):
    if sim.has_calendar:
        _edit(sim, rng, on_excluded=rng.choice(("", "skip", "next", "next")))


def _edit(sim, rng, **changes):
    """Half of the edits are undone: by another deploy, or as the guide's rollback."""
    good = sim.release
    sim.deploy(replace(good, **changes))
    undo = rng.choice((None, None, sim.deploy, sim.roll_back))
    if undo:
        sim.wait(rng.choice((0, 0, 3, 26)))
        undo(good)


def edit_calendar(sim, rng):
    if not sim.has_calendar:
        return
    today = sim.now().astimezone(ZoneInfo(sim.release.zone)).date()
    first = today + rng.randint(-1, 2) * DAY
    near = frozenset(first + number * DAY for number in range(rng.choice((1, 2, 5))))
    far = sim.model.holidays | {today + 300 * DAY}
    sim.set_holidays(rng.choice((near, near, far, sim.model.holidays, frozenset())))


def remove_or_return(sim, rng):
    """A job returns as it was, or at another hour."""
    release = sim.release
    gone = rng.choice(({REPORT}, {REPORT}, {BILL, REPORT}, {REMIND}))
    hour = rng.choice((release.hour, rng.choice(HOURS)))
    if release.absent:
        hour = hour if BILL in release.absent else release.hour
        sim.deploy(replace(release, absent=frozenset(), hour=hour))
    elif not gone & sim.model.paused:  # A deploy leaves a job that a person has paused.
        sim.deploy(replace(release, absent=frozenset(gone)))


def rename_and_roll_back(sim, rng):
    """Follows "Undo a rename" in reference/deploys.md."""
    good = sim.release
    if good.absent or good.keeps_renamed or sim.model.paused or not sim.has_steady_schedule:
        return
    first = sim.now()
    sim.deploy(replace(good, is_renamed=True))
    sim.wait(rng.choice((26, 50, 74)))
    sim.roll_back(good)
    period = f"--from {first:%FT%TZ} --to {sim.now():%FT%TZ}"
    sim.deploy(replace(good, keeps_renamed=True))
    sim.command(f"job dismiss {BILL} {period} --yes")


def deploy_at_the_due_time(sim, rng):
    """The leader changes too, within milliseconds of the day's time."""
    release = sim.release
    hours = (release.hour - sim.now().astimezone(ZoneInfo(release.zone)).hour - 1) % 24
    sim.wait(hours)
    due = sim.now().replace(minute=0, second=0, microsecond=0) + timedelta(hours=1)
    sim.pass_until(due - timedelta(seconds=1))
    sim.run_for((due - sim.now()).total_seconds() + rng.uniform(-0.03, 0.01))
    strike_soon(sim)
    changes = [{"description": f"as of {due}"}, {"hour": rng.choice(HOURS)}]
    if not (release.absent or sim.model.paused):
        changes += [{"absent": frozenset({BILL, REPORT})}, {"absent": frozenset({REPORT})}]
    sim.deploy(replace(release, **rng.choice(changes)))
    if sim.release.absent != release.absent:
        sim.deploy(release)


# Pauses


def pause_or_resume(sim, rng):
    job = rng.choice((BILL, BILL, REPORT, REMIND, REMIND, HOOK, TEAM))
    skips = rng.random() < 0.15
    paused = sorted(sim.model.paused)
    if paused and rng.random() < 0.7:
        sim.resume(paused[0], skip=skips and paused[0] == BILL)
    elif job not in sim.release.absent:
        sim.pause(job)


# The two verbs, and `--again`


def repair(sim, rng):
    screens.check_causes(sim)
    if sim.shown_repair is not None:
        screens.confirm_repair(sim, sim.shown_repair)
    selection = rng.choice((f"{TEAM}/", f"{TEAM}/", f"{TEAM}/ --gap"))
    sim.command(f"job repair {selection} --yes --no-wait", codes=REPAIRED)


def repair_a_period(sim, rng):
    """It also takes times that are not listed. A backfill of those may run beside it."""
    first = sim.now() - rng.choice((2, 5, 20)) * DAY
    if rng.random() < 0.5 and BILL not in sim.release.absent:
        sim.command(f"job backfill {BILL} --from {first:%FT%TZ} --yes", codes=ANY_REFUSAL)
    sim.command(f"job repair {TEAM}/ --from {first:%FT%TZ} --yes --no-wait", codes=REPAIRED)


def dismiss(sim, rng):
    """Dismisses a run that has failed: by name, by its day, or one part of it."""
    rows = [row for row in sim.rows if row.kind == "failed" and not row.running]
    failed = [work for work in sim.model.owed() if any(row.run == work.run for row in rows)]
    if not failed:
        return
    work = rng.choice(failed)
    job = work.run.rpartition("/")[0]
    siblings = sim.model.of(job, work.label)
    if any(each.is_running for each in siblings) or job in sim.release.absent:
        return
    if work.part and work.calls and rng.random() < 0.7:
        sim.model.part_dismissed(work)
        sim.command(f"job dismiss {job} --run {work.run} --part {work.part} --yes")
        return
    sim.model.written_off(siblings)
    if job == BILL and sim.has_one_zone and rng.random() < 0.5:
        sim.command(f"job dismiss {job} --from {work.label} --through {work.label} --yes")
    else:
        sim.command(f"job dismiss {job} --run {work.run} --yes")


def run_a_day_again(sim, rng):
    """Prefers a day with a dismissed part."""
    reported = [work.label for work in sim.model.of(REPORT) if work.state is State.DONE]
    days = [day for day in reported if _can_run_again(sim, day)]
    if not days or sim.release.absent or sim.release.keeps_renamed:
        return
    day = max(days, key=lambda day: sum(w.state is State.DECIDED for w in sim.model.of(BILL, day)))
    sim.repeated_days.add(day)
    sim.model.asked_again(day)
    sim.command(f"job backfill {BILL} --from {day} --through {day} --again --yes")


def _can_run_again(sim, day: date):
    works = sim.model.of(BILL, day)
    is_plain = sim.has_one_schedule and not sim.has_calendar and not sim.model.paused
    is_first_time = day not in sim.repeated_days
    return is_plain and is_first_time and any(work.state is State.DONE for work in works)


# Time and machines


def wait_long(sim, rng):
    """Longer than the retention of runs."""
    sim.wait(sim.retention_days * 24 + rng.choice((2, 26)))


def fail_over(sim, rng):
    if rng.random() < 0.6:
        sim.send_snapshots()
    strike_soon(sim)


def move_shard(sim, rng):
    sim.end_hangs()
    sim.move(TEAM)


def outage(sim, rng):
    sim.end_hangs()
    sim.stop_for(rng.choice((3, 26, 50)) * 3_600_000)


# A history takes a few groups, so that what one fault needs is likely to meet.
GROUPS = (
    (set_timers, set_timers, edit_input),
    (set_timers, set_timers, cancel_key),
    (set_timers, set_timers, pause_or_resume, pause_or_resume, try_one_run),
    (set_timers, remove_or_return),
    (send_hooks, repair, dismiss),
    (misspell_an_argument, edit_description, edit_input),
    (send_bad_inputs,),
    (move_hour, move_zone),
    (move_hour, remove_or_return),
    (edit_calendar, edit_calendar, change_calendar_policy),
    (edit_calendar, pause_or_resume),
    (remove_or_return, repair),
    (rename_and_roll_back, rename_and_roll_back, repair_a_period),
    (deploy_at_the_due_time,),
    (repair_a_period, pause_or_resume, dismiss),
    (pause_or_resume, edit_input),
    (dismiss, dismiss, dismiss, repair, run_a_day_again, run_a_day_again),
    (wait_long, set_timers),
)
FAULTS = fail_over, fail_over, move_shard, outage
