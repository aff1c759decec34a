"""This node's copy of the replicated state. It applies log entries and proposes commands.

For each entry it decodes the commands, applies them, and then passes the changes to listeners.
Everything runs on the node's event loop, so readers see the state between two entries and need no
locks.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby, islice
from operator import attrgetter
from typing import Protocol, TypeVar

from tocsin_node.clock import ClusterClock
from tocsin_node.config import Config
from tocsin_node.core import machine
from tocsin_node.core.batch import Group, pack, size, unpack
from tocsin_node.core.command import SCHEMA, Command, RecordAction, RequestKey, schema_needed
from tocsin_node.core.model import Run, RunProgress, RunState, Scope
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.resources import splitting
from tocsin_node.core.shares import LocalLimit, Resource
from tocsin_node.core.snapshot import FORM, Captured, restore_chunks
from tocsin_node.core.store.state import State
from tocsin_node.raft.engine import Engine
from tocsin_node.raft.errors import OutcomeUnknown, RaftError
from tocsin_node.runtime import gc_tuning
from tocsin_node.runtime.alarms import Alarms
from tocsin_node.runtime.gathering import Gathering
from tocsin_node.runtime.room import Room
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.runtime.tasks import spawn
from tocsin_node.schedule import keep_rules

PROPOSE_TIMEOUT_S = 10.0
FREED_AT_ONCE = 10_000  # records per step, when a replaced state is freed

log = logging.getLogger(__name__)

_K = TypeVar("_K", bound=Hashable)
_stage_of: Callable[[Run], RunProgress] = attrgetter("stage")


class Refused(Exception):
    """The state machine rejected a command, which changed nothing."""

    def __init__(self, rejected: Rejected) -> None:
        super().__init__(rejected.message)
        self.rejected = rejected


@dataclass(frozen=True)
class Changes:
    """The names of the runs, jobs and other records that one entry changed or removed.

    The properties read the live state and are cached for all listeners, so they are valid only
    during the listener's call.
    """

    state: State
    index: int  # with the shard's offset, like the versions and tokens that the entry made
    runs: Collection[str]
    jobs: Collection[str]
    gates: tuple[Scope, ...] = ()  # queues and namespaces whose limits changed
    calendars: tuple[str, ...] = ()
    wide: tuple[int, ...] = ()  # ids of wide changes that started, advanced or ended
    is_resync: bool = False  # lists existing records, whether or not they changed
    restored: bool = False  # the state and its derivations were loaded from a snapshot

    @cached_property
    def edited(self) -> list[str]:
        """Jobs that were created, redefined or removed. Most other changed jobs only fired."""
        if self.is_resync:
            return list(self.jobs)
        if not self.state.has_edits:
            return []
        changed, index = self.state.changed_jobs, self.index
        if self.state.transfers.installed_index == index:
            return list(changed)  # arriving jobs keep their versions
        return [name for name, job in changed.items() if job is None or job.version == index]

    @property
    def runs_after(self) -> Iterable[Run | None]:
        """The changed runs as they are after the entry; None for each removed run."""
        if isinstance(self.runs, dict):
            return self.runs.values()
        return map(self.state.runs.get, self.runs)

    @cached_property
    def latest_runs(self) -> list[Run]:
        """The newest record of each changed run, also if the entry has ended and then evicted it.

        That happens when one entry ends more runs of a job than the job keeps.
        """
        found = list(filter(None, self.runs_after))
        if len(found) < len(self.runs) and not self.is_resync:
            stored = self.state.runs
            found += [run for run in self.state.ended if run.name not in stored]
        return found

    @cached_property
    def waiting(self) -> list[Run]:
        """Runs that wait to be granted."""
        return self._sorted_runs[0]

    @cached_property
    def leased(self) -> list[tuple[RunProgress, list[str]]]:
        """Names of leased runs, grouped by the stage that runs granted together share."""
        return self._sorted_runs[1]

    @cached_property
    def over(self) -> list[str]:
        """Names of the runs that have ended or were removed."""
        return self._sorted_runs[2]

    @property
    def started(self) -> list[str]:
        """Parents whose children are under way. They are neither waiting nor leased."""
        return self._sorted_runs[3]

    @cached_property
    def _sorted_runs(
        self,
    ) -> tuple[list[Run], list[tuple[RunProgress, list[str]]], list[str], list[str]]:
        waiting: list[Run] = []
        leased: list[tuple[RunProgress, list[str]]] = []
        over: list[str] = []
        started: list[str] = []
        found = list(filter(None, self.runs_after))
        if len(found) < len(self.runs):
            there = self.state.runs
            over += [name for name in self.runs if name not in there]
        for stage, alike in groupby(found, _stage_of):  # neighbours usually share a stage
            if stage.end_time_ms is not None:
                over += [run.name for run in alike]
            elif stage.lease is not None:
                leased.append((stage, [run.name for run in alike]))
            elif stage.state is RunState.LEASED:
                started += [run.name for run in alike]
            else:
                waiting += alike
        return waiting, leased, over, started


Listener = Callable[[Changes], None]
# Builds derived data from a restored state, and returns a callback that installs it.
Derivation = Callable[[State], Callable[[], None]]


class Proposer(Protocol):
    """Proposes commands: the replica, or the dispatcher, which adds its own to the batch."""

    async def execute_many(
        self,
        batch: Sequence[Command | Group],
        *,
        timeout: float = PROPOSE_TIMEOUT_S,
        reserved: bool = False,
    ) -> list[Result]:
        """As `Replica.execute_many`."""


class Replica:
    """One Raft group's state machine on this node. All changes go through `execute`."""

    form = FORM  # version of the snapshot encoding, for comparing state digests

    def __init__(self, config: Config, clock: ClusterClock) -> None:
        self.config = config
        self.clock = clock
        self.alarms = Alarms()
        self.local_limits: dict[Resource, LocalLimit] = {}  # limits that this process tracks itself
        self.gathering = Gathering(clock.now_ms)
        self.state = State(gc_tuning.untrack)
        self._engine: Engine | None = None
        self._listeners: list[Listener] = []
        self._derivations: list[Derivation] = []
        self._resending: dict[Listener, asyncio.Task[None]] = {}
        self._heavy = Room()  # for the parts of heavy batches in flight
        self.listener_errors = 0  # number of exceptions raised by listeners
        # log index at which a listener failed its resend, by name
        self.failing: dict[str, int] = {}

    @property
    def engine(self) -> Engine:
        assert self._engine is not None, "the server attaches the engine before it starts anything"
        return self._engine

    def attach(self, engine: Engine) -> None:
        self._engine = engine

    def subscribe(self, listener: Listener) -> Callable[[], None]:
        """Calls a listener after each applied entry, on leaders and followers. It must be fast.

        If it raises, the other listeners still run, and the full state is resent to it.

        Returns:
            A function that ends the subscription.
        """
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    def derive(self, derivation: Derivation) -> None:
        """Registers a function that rebuilds a listener's data whenever a snapshot is restored.

        Args:
            derivation: runs in the snapshot thread, and must work in short steps. The callback that
                it returns runs on the event loop when the new state is installed.
        """
        self._derivations.append(derivation)

    def apply(self, index: int, stamp_ms: int, payloads: Sequence[bytes]) -> list[list[Result]]:
        """The engine's apply function. It raises only on a bug or a newer release's entry.

        Returns:
            For each operation, the results of its commands.
        """
        offset = self.state.sharding.index_offset  # the entry may raise it for later ones
        results = apply_payloads(self.state, index, stamp_ms, payloads)
        self._observe_time()
        for key, release in self.state.changed_zones:
            keep_rules(key, release, self.state.zone_rules[key, release])
        if self._listeners:
            state = self.state
            self._notify(
                Changes(
                    state,
                    index + offset,
                    state.changed_runs,
                    state.changed_jobs,
                    tuple(state.changed_gates),
                    tuple(state.changed_calendars),
                    tuple(state.changed_wide),
                )
            )
        return results

    def _observe_time(self) -> None:
        state = self.state
        source = "" if state.base is None else state.base.source
        self.clock.observe(state.time_ms, is_provisional=state.is_time_provisional, source=source)

    def capture(self) -> Captured:
        """Starts a snapshot of the state. The copy must finish before the next entry."""
        return Captured(self.state, on_copied=gc_tuning.untrack)

    def restore(self, chunks: Iterator[bytes]) -> Callable[[], None]:
        """Builds a state from a snapshot, in the snapshot thread.

        Returns:
            A callback for the event loop that installs the state and notifies the listeners.

        Raises:
            msgspec.DecodeError: the snapshot is damaged, or a newer release wrote it.
        """
        state = restore_chunks(chunks, gc_tuning.untrack)
        derived = [derivation(state) for derivation in self._derivations]
        return lambda: self._install(state, derived)

    def _install(self, state: State, derived: list[Callable[[], None]]) -> None:
        before, self.state = self.state, state
        for use in derived:
            use()
        self._observe_time()
        for (key, release), data in state.zone_rules.items():
            keep_rules(key, release, data)
        self._notify(
            Changes(
                state,
                state.index,
                _KeyUnion(before.runs, state.runs),
                _KeyUnion(before.jobs, state.jobs),
                tuple(_KeyUnion(before.gates, state.gates)),
                tuple(_KeyUnion(before.calendars, state.calendars)),
                tuple(state.wide),
                is_resync=True,
                restored=True,
            )
        )
        if before.index:
            asyncio.get_running_loop().run_in_executor(None, _free_in_parts, [before])

    def _notify(self, changes: Changes) -> None:
        """Calls the listeners. Their data is only derived, so an exception is not fatal."""
        for listener in tuple(self._listeners):
            try:
                listener(changes)
            except Exception:
                self._failed(listener, changes.index)

    def _failed(self, listener: Listener, index: int) -> None:
        """Logs a listener's exception and resends the state, as it may have missed a change."""
        name = _name_of(listener)
        if listener in self._resending:  # a resend is already scheduled or running
            log.error("internal error: listener %s also failed at entry %d", name, index)
            return
        self.listener_errors += 1
        log.exception(
            "internal error: listener %s failed at entry %d; resending the full state to it",
            name,
            index,
        )
        if name in self.failing:
            return  # an earlier resend failed too
        self._resending[listener] = spawn(
            self._resend_state(listener), f"resending the state to {name}"
        )

    async def _resend_state(self, listener: Listener) -> None:
        """Sends the whole state to one listener, in parts.

        If the listener raises again, the node keeps running but is unfit to lead.
        """
        await asyncio.sleep(0)  # let the other listeners receive the entry first
        name, state = _name_of(listener), self.state
        try:
            listener(
                Changes(
                    state,
                    state.index,
                    (),
                    (),
                    tuple(state.gates),
                    tuple(state.calendars),
                    tuple(state.wide),
                    is_resync=True,
                )
            )
            time_slice = TimeSlice(self.clock)
            async for jobs in time_slice.parts(list(state.jobs)):
                listener(Changes(self.state, self.state.index, (), jobs, is_resync=True))
            async for runs in time_slice.parts(list(state.runs)):
                listener(Changes(self.state, self.state.index, runs, (), is_resync=True))
        except Exception:
            self.failing[name] = self.state.index
            log.exception(
                "listener %s failed again; this node should not lead until it is restarted", name
            )
        finally:
            self._resending.pop(listener, None)

    async def execute(
        self, command: Command, *, timeout: float = PROPOSE_TIMEOUT_S, reserved: bool = False
    ) -> Applied:
        """Proposes a command and waits until it has been applied here.

        Args:
            timeout: seconds, after which the outcome is unknown.
            reserved: use the share of the queue that users' requests cannot fill.

        Raises:
            Refused: the state machine rejected it.
            NotLeader, Overloaded: it never entered the log.
            OutcomeUnknown: it may or may not be applied, so retry only idempotent commands.
        """
        (result,) = await self.execute_many([command], timeout=timeout, reserved=reserved)
        if isinstance(result, Rejected):
            raise Refused(result)
        return result

    async def record_time(self, *, timeout: float = PROPOSE_TIMEOUT_S) -> None:
        """Writes an entry that only advances the state's time. It raises as `execute` does."""
        empty = RecordAction(RequestKey("", b""), "")  # Without an actor, it changes nothing.
        await self.execute(empty, timeout=timeout)

    def require_schema(self, schema: int) -> None:
        """Raises Refused unless the cluster uses this command schema or a later one."""
        if schema > self.state.schema:
            raise Refused(self._schema_rejection(schema))

    def schema_holds(self) -> dict[str, int]:
        """The schema that each holding member holds, by node id."""
        held = {peer.id: peer.held_schema for peer in self.engine.peer_status() if peer.held_schema}
        if self.config.held_schema:
            held[self.engine.node_id] = self.config.held_schema
        return held

    def hold_rejection(self, schema: int) -> Rejected | None:
        """The refusal of a request that needs `schema`, if a member holds an older one."""
        holders = sorted(node for node, held in self.schema_holds().items() if held < schema)
        if not holders:
            return None
        return Rejected(
            Reason.SCHEMA_TOO_OLD,
            f"this request needs schema {schema}, but schema {self.state.schema} is pinned by "
            f"{', '.join(holders)}: it works after tocsin cluster upgrade finalize",
            {"held_by": ",".join(holders)},
        )

    def _schema_rejection(self, schema: int) -> Rejected:
        """Why commands of a schema that the cluster does not use yet are refused."""
        if (held := self.hold_rejection(schema)) is not None:
            return held
        peers = self.engine.peer_status()
        older = [peer.id for peer in peers if peer.schema is not None and peer.schema < schema]
        if older:
            return Rejected(
                Reason.SCHEMA_TOO_OLD,
                f"this request needs schema {schema}, which is not supported by "
                f"{', '.join(older)}: upgrade all nodes",
            )
        unheard = [peer.id for peer in peers if peer.schema is None]
        why = (
            f"no version has been received from {', '.join(unheard)} yet"
            if unheard
            else "the upgrade is still being committed"
        )
        return Rejected(
            Reason.SCHEMA_UNCONFIRMED,
            f"this request needs schema {schema} on every member, and {why}; try again",
        )

    async def execute_many(
        self,
        batch: Sequence[Command | Group],
        *,
        timeout: float = PROPOSE_TIMEOUT_S,
        reserved: bool = False,
    ) -> list[Result]:
        """Proposes commands in order. Returns one result per command, including those in groups.

        Raises the same errors as `execute`, but returns rejections as results.

        It raises Refused, and proposes nothing, if the cluster's schema is too old for a command.
        Whatever the outcome, the `cancellations` of its occurrences may have been applied.
        """
        needed = schema_needed if self.state.schema < SCHEMA else attrgetter("schema")
        newest = max((needed(one) for one in batch if not isinstance(one, Group)), default=0)
        self.require_schema(newest)
        if splitting.is_heavy(self.state, batch):
            return await self._propose_in_parts(batch, timeout, reserved)
        return await self._propose(batch, timeout, reserved)

    async def _propose_in_parts(
        self, batch: splitting.Batch, timeout: float, reserved: bool
    ) -> list[Result]:
        """Keeps heavy parts from adding up in one log entry. The timeout applies to each part."""
        results: list[Result] = []
        term = self.state.term

        async def propose(part: splitting.Batch) -> list[Result]:
            if self.state.term != term:
                raise OutcomeUnknown("the leader changed during a batch")
            try:
                return await self._propose(part, timeout, reserved)
            except RaftError as error:
                if results:
                    raise OutcomeUnknown(f"a batch was applied in part: {error}") from error
                raise

        for part in splitting.split(self.state, batch):
            share = splitting.share_of_entry(self.state, part)
            async with self._heavy.taking(share, limit=splitting.PART_RUNS):
                for cancel in splitting.cancellations(self.state, part, self.clock.now_ms()):
                    await propose([cancel])
                results += await propose(part)
        return results

    async def _propose(
        self, batch: splitting.Batch, timeout: float, reserved: bool
    ) -> list[Result]:
        self.gathering.release()
        answers = await self.engine.propose_many(
            pack(batch, trim=self.state.schema < SCHEMA), timeout=timeout, reserved=reserved
        )
        results: list[Result] = []
        for answer in answers:
            assert isinstance(answer, list), f"apply gave {answer!r}"
            results += answer
        count = sum(map(size, batch))
        assert len(results) == count, f"{len(results)} results of {count} commands"
        return results


class _KeyUnion(Collection[_K]):
    """The union of the keys of an old mapping and a new one.

    It is lazy, because followers rarely iterate over it and a million keys take a while.
    """

    def __init__(self, before: Mapping[_K, object], now: Mapping[_K, object]) -> None:
        self._before = before
        self._now = now

    def __iter__(self) -> Iterator[_K]:
        yield from self._now
        yield from (key for key in self._before if key not in self._now)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __bool__(self) -> bool:
        return bool(self._now or self._before)

    def __contains__(self, key: object) -> bool:
        return key in self._now or key in self._before


def _free_in_parts(held: list[State]) -> None:
    """Frees a state in parts. Freeing a million records at once would stall the event loop.

    Args:
        held: a list with the only reference to the state, which this function removes.
    """
    state = held.pop()
    parts = []
    for records in (state.jobs, state.runs, state.requests, state.run_indexes):
        remaining = iter(records.values())
        while part := list(islice(remaining, FREED_AT_ONCE)):
            gc_tuning.untrack(part)
            parts.append(part)
    del state, records, remaining
    while parts:
        parts.pop()


def _name_of(listener: Listener) -> str:
    owner = getattr(listener, "__self__", None)
    return type(owner).__name__ if owner is not None else getattr(listener, "__name__", "a part")


def apply_payloads(
    state: State, index: int, stamp_ms: int, payloads: Sequence[bytes]
) -> list[list[Result]]:
    """Applies one log entry. Returns, for each operation, the results of its commands."""
    if len(payloads) == 1:
        return [_apply_entry(state, index, stamp_ms, unpack(payloads[0]))]
    unpacked = [unpack(payload) for payload in payloads]
    commands = [command for each in unpacked for command in each]
    results = _apply_entry(state, index, stamp_ms, commands)
    shared: list[list[Result]] = []
    start = 0
    for each in unpacked:
        end = start + sum(map(size, each))
        shared.append(results[start:end])
        start = end
    return shared


def _apply_entry(
    state: State, index: int, stamp_ms: int, commands: Sequence[Command | Group]
) -> list[Result]:
    try:
        return machine.apply_entry(state, index, stamp_ms, commands)
    except Exception as error:
        shard = f"{state.sharding.shard_id}:" if state.sharding.shard_id else ""
        error.add_note(
            "to recover, follow docs/operations/failed-entry.md, with: "
            f"tocsin backup extract --before {shard}{index}"
        )
        raise
