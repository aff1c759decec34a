"""Workers whose handlers behave the same way throughout a history. Each key has its own."""

from tests.fuzz import leader
from tocsin_node.core import command as c
from tocsin_node.core import schemas
from tocsin_node.core.model import AttemptOutcome, RunState
from tocsin_node.core.rules.kernel.lease import ARGUMENTS_INVALID

KEYS = "", "k", "l"


def succeeds(s, run):
    is_merged = run.covers_count > 1 and s.state.schema >= schemas.FOLLOWS_EACH_DAY
    outcome = AttemptOutcome.SUCCEEDED
    return c.Complete(run.name, run.last_token, outcome, b"1", ignores_period=is_merged)


def fails(s, run):
    kind = ARGUMENTS_INVALID if run.last_token % 7 == 0 else "Boom"
    return c.Complete(run.name, run.last_token, AttemptOutcome.FAILED, b"", kind, "why")


def fails_once(s, run):
    return succeeds(s, run) if run.attempts else fails(s, run)


def awaits_a_later_success(s, run):
    later = (each for each in s.state.runs.values() if each.create_index > run.create_index)
    if any(each.state is RunState.SUCCEEDED for each in later):
        return succeeds(s, run)
    return c.Complete(run.name, run.last_token, AttemptOutcome.FAILED, snooze_ms=20_000)


def never_starts(s, run):
    return c.Release(run.name, run.last_token, "busy")


def never_ends(s, run):
    return None


def varies(s, run):
    return s.pick(s.report(run.name), s.pick(*HANDLERS)(s, run))


HANDLERS = (
    *(succeeds, fails, fails, fails_once, awaits_a_later_success),
    *(never_starts, never_ends, varies, varies),
)


def serve(s):
    leader.advance_parents(s)
    leader.grant(s)
    runs, reports = s.state.runs, []
    for run in map(runs.get, s.some(s.state.leases, s.pick(1, 8, 8))):
        key = runs.get(run.name.partition("@")[0], run).origin.key
        reports.append(s.cluster.handlers.get(key, s.cluster.handlers[""])(s, run))
    s.apply(*reports)


ACTIONS = {serve: 6}
