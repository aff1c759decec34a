"""One shard's log. It is applied to a live replica, and to one that restarts from snapshots."""

import copy
from collections import Counter
from contextlib import nullcontext
from itertools import chain

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tests.fuzz import repeating
from tests.properties.world import held_in
from tests.support import successes
from tests.support.transfers import derived
from tocsin_node.core import command as c
from tocsin_node.core import machine, schemas
from tocsin_node.core.batch import pack
from tocsin_node.core.compat import for_schema
from tocsin_node.core.result import Applied, Reason
from tocsin_node.core.snapshot import Captured, capture, restore_chunks
from tocsin_node.replica import State, apply_payloads
from tocsin_node.schedule import keep_rules


class Observer:
    """What the logs of a history report to. It can be shared by many histories."""

    def __init__(self, *, verbose=False):
        self.verbose, self.entry_count = verbose, 0
        self.applied = set()  # the types of the commands that took effect
        self.crossed = Counter()  # by bound
        self.tracing = nullcontext

    def note(self, commands, results):
        self.entry_count += 1
        for command, result in zip(commands, results, strict=True):
            if isinstance(result, Applied):
                self.applied.add(type(command))
            elif self.verbose:
                print(f"    {type(command).__name__} was rejected: {result.message}")


class Log:
    def __init__(self, observer, restart_every):
        self.state, self._restored = State(), State()
        self._observer, self._restart_every = observer, restart_every

    def append(self, now_ms, commands):
        """Applies one entry to both replicas, and returns its results."""
        state, observer = self.state, self._observer
        for command in commands:
            if observer.verbose:
                print(f"{state.sharding.shard_id}:{state.index + 1} at {now_ms}: {brief(command)}")
            machine.refusal(state, command)  # A read, which only the leader makes.
        entry = state.log_index + 1, now_ms, pack(commands)
        with observer.tracing():
            results = apply_payloads(state, *entry)
        for named in state.changed_zones:
            keep_rules(*named, state.zone_rules[named])
        results = list(chain(*results))
        for live, other in zip(
            results, chain(*apply_payloads(self._restored, *entry)), strict=True
        ):
            assert _decided(live) == _decided(other), (
                f"the replicas' results differ\n{live}\n{other}"
            )
        _check_withheld(state)
        repeating.check(state)
        successes.check_entry(state)
        observer.note(commands, results)
        if state.log_index % self._restart_every == 0:
            self.restart()
        return results

    def restart(self):
        """Compares the replicas, and then restores the second from a snapshot of the first."""
        state, captured = self.state, Captured(self.state)
        while captured.copy_on():
            pass
        chunks = list(captured.chunks())
        for live, other in zip(chunks, capture(self._restored).chunks(), strict=True):
            assert live == other, f"the replicas differ in {_shown(live)}\nand {_shown(other)}"
        self._restored = restore_chunks(chunks)
        if not state.transfers.is_installing:
            rebuilt = _indexes(self._restored)
            for name, live in _indexes(state).items():
                assert live == rebuilt[name], f"index {name} differs\n{live}\n{rebuilt[name]}"
        if state.schema < schemas.STORED_ORDER:
            _copy_order(state, self._restored)


def _check_withheld(state):
    """No run from before an offboarding is granted until it is released."""
    if state.schema < schemas.EARLIER_RUNS or not state.access.enabled:
        return
    if state.access.changed_index == state.index:
        return  # The grant may have come before the offboarding in this entry.
    for run in filter(None, state.changed_runs.values()):
        mark = state.access.offboarded.get(run.job.partition("/")[0])
        if mark and run.lease and run.lease.token == state.index:
            is_withheld = run.create_time_ms <= mark.time_ms and mark.released_ms < mark.time_ms
            assert not is_withheld or run.job in state.access.all_watchers, run.name


def _shown(chunk):
    section, *rows = msgpack.decode(chunk)
    return f"{section if isinstance(section, str) else 'the head'}\n{rows}"


def _decided(result):
    """A blocked grant may name any one of the runs that block it. That name is not stored."""
    return Reason.BLOCKED if getattr(result, "reason", None) is Reason.BLOCKED else result


def _indexes(state):
    extras, keyed = state.extras, state.keyed
    keys = {(run.job, run.origin.key) for run in state.runs.values()}
    return derived(state) | {
        "leases": (state.leases, state.strays, held_in(state)),
        "extras": (extras.aged, extras.undone, extras.bytes.total),
        "keys": {key: (keyed.names(*key), set(keyed.unfinished.get(key, ()))) for key in keys},
        "keyless": {name for own in state.run_indexes.values() for name in own.keyless},
        "reruns": {job: own.pending_reruns for job, own in state.run_indexes.items() if own.runs},
    }


def _copy_order(live, restored):
    """Released schemas let some rules read the order of these indexes, and cannot be changed."""
    for name, own in restored.run_indexes.items():
        for field in "pending", "scheduled", "active", "shuffled":
            setattr(own, field, copy.copy(getattr(live.run_indexes[name], field)))


def proposable(commands, schema):
    """The commands that a leader may propose at a schema, without their newer fields."""
    older = (downgraded(each, schema) for each in commands if each is not None)
    return [each for each in older if c.schema_needed(each) <= schema]


def downgraded(value, schema):
    if schema == c.SCHEMA:
        return value
    if isinstance(value, tuple):
        return tuple(downgraded(each, schema) for each in value)
    if not isinstance(value, Struct):
        return value
    fields = {name: downgraded(getattr(value, name), schema) for name in value.__struct_fields__}
    return for_schema(replace(value, **fields), schema)


def brief(value):
    """Like `repr`, but without the fields that have their defaults."""
    if isinstance(value, tuple):
        return f"({', '.join(map(brief, value))})"
    if not isinstance(value, Struct):
        return str(value)[:80] or "''"
    names = value.__struct_fields__
    defaults = dict(zip(reversed(names), reversed(value.__struct_defaults__), strict=False))
    shown = (
        f"{name}=" * (name in defaults) + brief(getattr(value, name))
        for name in names
        if getattr(value, name) != defaults.get(name, ...)
    )
    return f"{type(value).__name__}({', '.join(shown)})"
