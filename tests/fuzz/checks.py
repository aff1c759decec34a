"""What must hold after every entry."""

from collections import Counter
from itertools import product

from tests.support import successes
from tocsin_node.core import model as m
from tocsin_node.core import schemas
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.undone_work import folding, undone
from tocsin_node.core.store.counters import key_of
from tocsin_node.core.store.lines import place_of
from tocsin_node.planning import undone as undone_rows


class Checks:
    """Judges the shards of one cluster.

    Schema 9 is released with a fault: parent runs and runs with `per_key` do not take turns. Runs
    that met in that way are exempt from the checks on turns and families, but from no other.
    """

    def __init__(self):
        self._exempt, self._ends = set(), set()
        # Whether such a parent has ended twice, after which a snapshot changes the eviction order.
        self.may_diverge = False

    def check(self, state, first_schema):
        """Judges the jobs that an entry has touched, unless it has moved a part of them."""
        _check_withheld(state)
        _check_lines(state)
        _check_handovers(state)
        successes.check_entry(state)
        is_released = 9 in (first_schema, state.schema)
        self._check_ends(state, is_released)
        names = {*state.changed_jobs, *(name.rpartition("/")[0] for name in state.changed_runs)}
        for job in filter(None, map(state.job, sorted(names))):
            if not (state.transfers.is_installing or state.moves.halts(job.name)):
                _check_undone(state, job, first_schema)
                self._check_job(state, job, is_released)

    def _check_ends(self, state, is_released):
        for run in state.ended:
            if run.is_parent:
                if (end := (run.name, run.create_index, run.hand_retry_count)) in self._ends:
                    assert is_released, f"{run.name} ends twice"
                    assert run.name in self._exempt, f"{run.name} ends twice"
                    self.may_diverge = True
                self._ends.add(end)

    def _check_job(self, state, job, is_released):
        own = state.run_indexes.get(job.name)
        runs, children = _unfinished(state, own), _unfinished(state, own and own.children)
        _check_chain(state, job, runs)
        if is_released and (children or any(run.is_parent for run in runs)):
            policies = {each.template.overlap for each in (job, *runs)}
            if m.Overlap.PER_KEY in policies:
                self._exempt.update(run.name.partition("@")[0] for run in runs + children)
        runs = [run for run in runs if run.name not in self._exempt]
        children = [run for run in children if run.origin.child.parent not in self._exempt]
        _check_families(runs, children)
        _check_active(runs)
        _check_turns(state, runs + children)


def _check_lines(state):
    """The lines have exactly the `in_order` runs that are unfinished or hold their keys."""
    if state.transfers.is_installing:
        return
    unfinished = map(state.runs.__getitem__, (*state.waiting, *state.leases))
    ordered = [run for run in unfinished if run.template.overlap is m.Overlap.IN_ORDER]
    ordered += (run for run in state.runs.values() if run.stage.holds_key)
    assert state.lines.places == {run.name: place_of(run) for run in ordered}
    for run in ordered:
        if run.lease and run.last_token == state.index:
            assert state.key_leases[key_of(run)].leased == 1, f"{run.name} shares its key"


def _check_handovers(state):
    """Only a follower in its upstream run's namespace has a copy, of the end that it follows."""
    for run in filter(None, state.changed_runs.values()):
        if (copy := run.origin.handover) is not None:
            assert m.namespace_of(run.upstream) == m.namespace_of(run.job), f"{run.name} has a copy"
            assert run.origin.upstream_end in (None, copy.end), f"{run.name} has another end's copy"


def _unfinished(state, own):
    return [state.runs[name] for name in (*own.pending, *own.active)] if own else []


def _check_families(runs, children):
    started = (run for run in runs if run.is_parent and run.state is m.RunState.LEASED)
    counted = Counter({run.name: run.stage.family.unfinished for run in started})
    stored = Counter(run.origin.child.parent for run in children)
    assert counted == stored, f"started parents await {counted}, but the children are {stored}"


def _check_active(unfinished):
    """The invariant of turns.py, on which its shortcuts rely."""
    active = [run for run in unfinished if run.state != "PENDING" and not holds.is_passed(run)]
    for run in active:
        if run.template.overlap is m.Overlap.PER_KEY:
            same = [each.name for each in active if each.origin.key == run.origin.key]
            assert same == [run.name], f"{same} are active for one key"


def _check_turns(state, unfinished):
    executing, granted = {}, {}  # A parent stands for its children.
    for run in unfinished:
        is_replaced = run.origin.key_state is m.KeyState.REPLACED
        assert not is_replaced or run.state is m.RunState.LEASED, f"{run.name} waits, superseded"
        if run.lease:
            whole = state.runs[run.name.partition("@")[0]]
            executing[whole.name] = whole
            if run.last_token == state.index:
                granted[whole.name] = whole
    for run in granted.values():
        was_replaced = run.origin.key_state is m.KeyState.REPLACED and run.revision < state.index
        assert not was_replaced, f"a child of {run.name} starts, superseded"
    for one, other in product(granted.values(), executing.values()):
        if one is not other:
            policies = {one.template.overlap, other.template.overlap}
            is_same_turn = m.Overlap.PER_KEY in policies and one.origin.key == other.origin.key
            assert not is_same_turn, f"{one.name} and {other.name} run for one key"
            is_by_host = one.template.is_each_host or other.template.is_each_host
            assert is_by_host or policies <= {*m.CONCURRENT}, f"{one.name} overlaps {other.name}"


def _check_withheld(state):
    """No run of an earlier team is granted until it is released."""
    if state.schema < schemas.EARLIER_RUNS or not state.access.enabled:
        return
    if state.access.changed_index == state.index:
        return  # The grant may have come before the offboarding in this entry.
    for run in filter(None, state.changed_runs.values()):
        mark = state.access.offboarded.get(run.job.partition("/")[0])
        if mark and run.lease and run.lease.token == state.index:
            until_ms = mark.handover_ms
            is_withheld = run.create_time_ms <= until_ms and mark.released_ms < until_ms
            assert not is_withheld or run.job in state.access.all_watchers, run.name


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


def _check_undone(state, job, first_schema):
    """The list is bounded, its counts match its rows, and it follows the runs that have ended."""
    entries = undone.entries(state, job.name)
    assert not entries or state.schema >= schemas.UNDONE_WORK, "entries before their schema"
    stored = undone.all_entries(state, job.name)
    by_policy = [entry for entry in stored if entry.policy is not None]
    assert len(stored) - len(by_policy) <= undone.ENTRIES_MAX + 1
    assert len(by_policy) <= 2 * undone.CANCELLED_MAX
    assert all(entry.quiet for entry in by_policy), f"a policy of {job.name} pages its team"
    assert sum(entry.latest_only for entry in entries) <= 1, f"{job.name} keeps an older time"
    names = [entry.run for entry in stored if entry.run]
    assert len(names) == len(set(names)), f"a run is listed twice among {names}"
    loud = [row for row in undone_rows.rows(state, job) if not row.quiet]
    total = undone_rows.counts(state, job)[0]
    shown = loud + undone_rows.failing_rows(state, job)
    assert _weight(shown) == total, f"{job.name} is counted unlike its rows {shown}"
    # An event's count leaves out the failures from before the list existed.
    later = [row for row in loud if not row.is_earlier]
    assert _weight(later) == undone.count(state, job.name), f"events miscount {job.name}: {later}"
    ended = [run for run in state.ended if run.job == job.name and not run.origin.child]
    if first_schema >= schemas.UNDONE_WORK and len(ended) == 1 and not state.has_edits:
        _check_listed(state, job, ended[0], entries)


def _weight(rows):
    return sum(row.count if row.kind in ("older", "dropped", "retried") else 1 for row in rows)


def _check_listed(state, job, run, entries):
    stored = state.runs.get(run.name)
    if stored is None or stored.end_index != state.index or run.origin.only:
        return
    unfolded = folding.opened(entries, run.origin.period)  # A folded time has its own row.
    own = [entry.kind for entry in unfolded if entry.run == run.name]
    if run.state is m.RunState.SUCCEEDED:
        assert own in ([], ["tolerated"]), f"{run.name} has succeeded, but is listed as {own}"
    elif run.state is m.RunState.FAILED and run.origin.period and not m.is_rerun_name(run.name):
        is_exempt = (
            undone.is_latest_only(state, job)
            or offboarding.is_foreign(state, run)
            or job.name in state.dismissed
            or stored.stage.disposal is m.Disposal.DISMISS
            or any(entry.kind == "older" for entry in entries)
        )
        assert own or is_exempt, f"{run.name} has failed, but is not listed"
