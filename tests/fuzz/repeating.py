"""`overlap: per_key` and `fixed_delay`: actions that use them, and their rules."""

from collections import defaultdict

from msgspec.structs import replace

from tests.release.mixed_history import MINUTE_MS
from tocsin_node.core import command as c
from tocsin_node.core import model as m


def take_turns(s):
    """Gives a job `per_key` or `allow`, and tries to start several runs of one key."""
    if (job := s.some_job()) is None:
        return
    policy = s.pick(m.Overlap.PER_KEY, m.Overlap.PER_KEY, m.Overlap.ALLOW)
    spec = replace(job.spec, overlap=policy, fan_out=None, needs=(), params=())
    s.apply(s.definition(s.key(), job.name, spec))
    for key in s.rng.choices(("k", "k", ""), k=4):
        keeps = bool(key) and s.chance(0.3)
        run = s.apply(c.TriggerJob(s.key(), job.name, None, key=key, keep_existing=keeps))
        if isinstance(run, m.Run) and (held := s.apply(c.Grant(run.name, "w", "w"))):
            s.apply(s.pick(None, c.Complete(run.name, held.last_token, m.AttemptOutcome.FAILED)))


def fix_delay(s):
    if (job := s.some_job()) and not job.template.notify:
        spec = replace(job.spec, schedules=(), needs=(), exclusions=(), calendars=(), jitter_ms=0)
        spec = replace(spec, fixed_delay_ms=s.pick(1_000, MINUTE_MS), max_runs=s.pick(0, 0, 2))
        s.apply(s.definition(s.key(), job.name, replace(spec, params=())))


ACTIONS = {take_turns: 2, fix_delay: 2}


def check(state):
    """Judges the jobs that an entry has touched, unless it has copied or removed a part of them."""
    names = {*state.changed_jobs, *(name.rpartition("/")[0] for name in state.changed_runs)}
    for job in filter(None, map(state.job, names)):
        if not (state.transfers.is_installing or state.moves.halts(job.name)):
            runs = (state.runs[name] for name in state.runs_by_job.get(job.name, ()))
            unfinished = [run for run in runs if not run.end_index]
            _check_turns(unfinished)
            _check_chain(state, job, unfinished)


def _check_turns(unfinished):
    by_key = defaultdict(list)
    for run in unfinished:
        is_replaced = run.origin.key_state is m.KeyState.REPLACED
        assert not is_replaced or run.state is m.RunState.LEASED, f"{run.name} waits, superseded"
        if run.lease:
            by_key[run.origin.key].append(run.template.overlap)
    for key, policies in by_key.items():
        assert len(policies) == 1 or m.Overlap.PER_KEY not in policies, f"{key!r} runs twice"


def _check_chain(state, job, unfinished):
    chain = state.chains.get(job.name, m.Chain(job.name))
    own = [run for run in unfinished if run.cause is m.Cause.FIXED_DELAY]
    for run in own:
        is_earlier = state.access.offboarded and run.last_token
        assert run.name == chain.run or run.hand_retry_count or is_earlier, "a second chain"
    links = [run for run in own if run.name == chain.run]
    if job.template.fixed_delay_ms and not (job.paused or job.finished):
        assert links, f"{job.name} has no next run"
    else:
        assert all(run.last_token for run in links), f"{job.name} goes on"
