"""One shard's log. It is applied to a live replica, and to one that restarts from snapshots."""

from collections import Counter
from contextlib import nullcontext
from itertools import chain

from msgspec import Struct, msgpack

from tests.fuzz import order
from tests.fuzz.reach import Reach
from tests.fuzz.roles import Roles
from tests.properties.world import held_in
from tests.support.old_schemas import downgraded
from tests.support.subscriptions import FIRST_EVENTS
from tests.support.transfers import derived
from tocsin_node.core import command as c
from tocsin_node.core import machine
from tocsin_node.core.batch import pack
from tocsin_node.core.model import INCIDENT_EVENTS, EventKind, Overlap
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
        self.reach = Reach()
        self.tracing = nullcontext

    def note(self, commands, results):
        self.entry_count += 1
        for command, result in zip(commands, results, strict=True):
            if isinstance(result, Applied):
                self.applied.add(type(command))
            elif self.verbose:
                print(f"    {type(command).__name__} was rejected: {result.message}")


class Log:
    def __init__(self, observer, restart_every, checks):
        self._checks = checks
        self.state, self._restored = State(), State()
        self._observer, self._restart_every = observer, restart_every

    def append(self, now_ms, commands):
        """Applies one entry to both replicas, and returns its results."""
        state, observer, first_schema = self.state, self._observer, self.state.schema
        for command in commands:
            if observer.verbose:
                print(f"{state.sharding.shard_id}:{state.index + 1} at {now_ms}: {brief(command)}")
            machine.refusal(state, command)  # A read, which only the leader makes.
        entry = state.log_index + 1, now_ms, pack(commands)
        order.oppose(state, self._restored)
        roles = Roles(state, commands)
        with observer.tracing():
            results = apply_payloads(state, *entry)
        for named in state.changed_zones:
            keep_rules(*named, state.zone_rules[named])
        results = list(chain(*results))
        self._checks.check(state, first_schema)
        roles.check(state)
        for live, other in zip(
            results, chain(*apply_payloads(self._restored, *entry)), strict=True
        ):
            assert _decided(live) == _decided(other) or self._checks.may_diverge, (
                f"the replicas' results differ\n{live}\n{other}"
            )
        observer.reach.note(state)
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
        before, self._restored = self._restored, restore_chunks(chunks)
        if self._checks.may_diverge:
            return
        for live, other in zip(chunks, capture(before).chunks(), strict=True):
            assert live == other, f"the replicas differ in {_shown(live)}\nand {_shown(other)}"
        if not state.transfers.is_installing:
            rebuilt = _indexes(self._restored)
            for name, live in _indexes(state).items():
                assert live == rebuilt[name], f"index {name} differs\n{live}\n{rebuilt[name]}"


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
        "extras": (extras.aged, extras.undone, extras.cancelled, extras.bytes.total),
        "outlived": extras.outlived,
        "finished lists": state.usage.finished_lists.total,
        "failed runs": {
            job: (ends.by_run, list(ends.failed.times), ends.listed.names, ends.superseded)
            for job, ends in state.failed_runs.jobs.items()
        },
        "failed runs in order": {
            job: list(ends.in_order) for job, ends in state.failed_runs.jobs.items()
        },
        "retries": {
            job: (each.by_run, list(each.times)) for job, each in state.failed_runs.retries.items()
        },
        "keys": {key: (keyed.names(*key), set(keyed.unfinished.get(key, ()))) for key in keys},
        "keyless": {name for own in state.run_indexes.values() for name in own.keyless},
        "reruns": {job: own.pending_reruns for job, own in state.run_indexes.items() if own.runs},
    }


def proposable(commands, schema):
    """The commands that a leader may propose at a schema, without their newer fields."""
    older = (downgraded(each, schema) for each in commands if each is not None)
    return [each for each in older if _first_schema(each) <= schema]


def _first_schema(command):
    """The oldest schema at which any release has proposed a command."""
    if isinstance(command, c.ApplyJobs):
        items = (each for each in command.items if not isinstance(each, str))
        return max([c.schema_needed(command), *map(_first_schema, items)])
    specs = []
    if isinstance(command, c.CreateJob | c.UpdateJob):
        specs = [command.spec]
    elif isinstance(command, c.CreateJobs):
        specs = map(c.decode_definition, command.definitions)
    return max([c.schema_needed(command), *map(_schema_of_values, specs)])


def _schema_of_values(spec):
    """The schema that added a definition's values to fields that already existed."""
    if "{{" in spec.concurrency_key:  # `in_order` needs such a key.
        return 12
    if spec.is_listed:
        return 11
    if spec.overlap is Overlap.PER_KEY:
        return 9
    if spec.notify is None:
        return 1
    if EventKind.SUCCEEDED in spec.notify.events:
        return 9
    if not INCIDENT_EVENTS.isdisjoint(spec.notify.events):
        return 7
    return 3 if set(spec.notify.events) <= set(FIRST_EVENTS) else 6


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
