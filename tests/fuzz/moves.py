"""The commands that pass between shards. Each action takes a `Shard`."""

import msgspec

from tests.fuzz import leader, users
from tests.fuzz.shard import NAMESPACES, Shard
from tests.release.mixed_history import MINUTE_MS, NO_REQUEST, QUEUES
from tocsin_node.core import command as c
from tocsin_node.core import transfer
from tocsin_node.core.access import ROOT, AccessEvent
from tocsin_node.core.copies import Row
from tocsin_node.core.model import JobSpec, Overlap, WideKind, namespace_of
from tocsin_node.core.movement import ExclusiveKind, Step
from tocsin_node.core.moving import departures
from tocsin_node.core.moving.home import shard_of
from tocsin_node.core.rules.sharding import anchors
from tocsin_node.core.rules.sharding.ties import Ties
from tocsin_node.core.sharding import ShardState
from tocsin_node.shards.copies.editions import capture


def add_shard(s):
    cluster, home = s.cluster, s.cluster.home
    id_ = max(home.state.sharding.shards, default=0) + 1
    if home.apply(c.AddShard(id_, 10 * id_)):
        cluster.shards[id_] = Shard(cluster, home.state.schema)
        cluster.shards[id_].apply(c.FoundShard(id_, 10 * id_))
        home.apply(c.SetShardState(id_, ShardState.ACTIVE))
        exchange(s)


def remove_shard(s):
    home = s.cluster.home
    if id_ := max(s.cluster.shards):
        events = (AccessEvent(n, n, s.now_ms, ROOT, "", "Call", "a/b", n < 3) for n in range(1, 6))
        home.apply(c.KeepEvents(id_, tuple(events)))
        if home.apply(c.SetShardState(id_, ShardState.REMOVED)):
            del s.cluster.shards[id_]


def exchange(s):
    """Copies the home shard's shared tables to the others, and relays their events to it."""
    home, *others = s.cluster.shards.values()
    for shard in others:
        state, version = shard.state, home.state.index
        if state.schema < home.state.schema:
            shard.apply(c.UseSchema(home.state.schema))
        wanted, held = capture(home.state), capture(state)
        rows = tuple(
            Row(name, key, msgspec.msgpack.encode(table[key]) if key in table else None)
            for name, table in wanted.items()
            for key in {**held[name], **table}
            if held[name].get(key) != table.get(key)
        )
        copy = c.CopyRows(state.sharding.copied.revision, version, version, rows, True)
        shard.apply(copy, c.CopyChecked(state.term))
        events = tuple(state.relay.outbox)
        if events and home.apply(c.RelayEvents(state.sharding.shard_id, events)):
            shard.apply(c.ConfirmRelayed(events[-1].position))


def flood_outbox(s):
    """Fails runs on another shard, whose events wait there for a subscription of the home shard."""
    home, shards = s.cluster.home, s.cluster.shards
    if len(shards) == 1:
        add_shard(s)
    if len(shards) == 1:
        return
    if placed := home.apply(c.PlaceNamespace("far", max(shards))):
        shards[placed.shard].apply(c.AdoptNamespace("far", placed.epoch))
    users.subscribe_to_all(s)
    exchange(s)
    far = s.cluster.owner("far")
    far.namespaces = ("far",)
    far.apply(far.definition(far.key(), "far/j0", JobSpec("h", overlap=Overlap.ALLOW)))
    far.apply(*(c.TriggerJob(far.key(), "far/j0", b"%d" % number) for number in range(5)))
    leader.drain(far)


def place(s):
    shards = s.cluster.shards
    for name in s.some((*NAMESPACES, "a", "b", "c"), 3) if len(shards) > 1 else ():
        if placed := s.cluster.home.apply(c.PlaceNamespace(name, s.pick(*shards))):
            shards[placed.shard].apply(c.AdoptNamespace(name, placed.epoch))


def administer(s):
    home, queue = s.cluster.home, s.pick(*QUEUES)
    if len(s.cluster.shards) > 1:
        home.apply(c.RecordOldWorkers(s.some((*QUEUES, "a", "b"), 3)))
        home.apply(c.BeginExclusive(ExclusiveKind.BACKUP, "n1", 2 * MINUTE_MS))
        home.apply(s.maybe(0.8, c.EndExclusive(ExclusiveKind.BACKUP, "n1"), None))
        user = min(anchors.users(home.state, [queue])[queue], default=None)
        home.apply(c.OpenQueue(queue, home.apply(c.CloseQueue(queue)), user))


def move(s):
    """Begins a move, or takes some steps of the one in progress."""
    cluster = s.cluster
    if len(cluster.shards) == 1:
        add_shard(s)
    if not cluster.home.state.moves.unfinished():
        cluster.driver = drive(s, s.maybe(0.1, (*NAMESPACES, "a"), s.namespaces))
    for _ in range(s.pick(1, 3, 10, 40)):
        next(cluster.driver, None)


def abort_move(s):
    if found := s.cluster.home.state.moves.unfinished():
        abort = c.AbortDeparture(found.epoch, "an operator has aborted the move", True)
        s.cluster.shards[found.source].apply(abort)


def drive(s, namespaces):
    """Takes the steps of a forced move, and yields after each."""
    home, shards = s.cluster.home, s.cluster.shards
    from_id = shard_of(home.state, namespaces[0])
    to_id = s.pick(*(sorted(shards.keys() - {from_id}) or shards))
    source, target = shards[from_id], shards[to_id]
    names = tuple(sorted({*namespaces, *Ties.scanned(source.state).tied(namespaces)}))
    if not (epoch := home.apply(c.BeginMove(names, from_id, to_id, True))):
        return
    source.apply(c.BeginDeparture(epoch, names, to_id, True))
    yield
    for is_accepted in _hand_over(source, target, source.state.moves.departure):
        if not is_accepted:
            source.apply(c.AbortDeparture(epoch, "refused"))
        yield
        if source.state.moves.departure.step is Step.ABORTED:
            target.apply(c.DiscardArrival(epoch, from_id))
            break
    else:
        yield from _install_and_purge(source, target, source.state.moves.departure)
    home.apply(c.ReportMove(epoch, source.state.moves.departure.state, "", True))
    _advance(source, Step.ENDED)
    exchange(s)


def _advance(source, step, jobs=()):
    departure = source.state.moves.departure
    return source.apply(c.AdvanceDeparture(departure.epoch, step, departure.tries, jobs))


def _hand_over(source, target, departure):
    """Yields whether each step was accepted."""
    state, epoch, names = source.state, departure.epoch, departure.namespaces
    yield target.apply(c.BeginArrival(epoch, names, state.sharding.shard_id))
    for step in source.maybe(0.2, (Step.QUIET, Step.WAITING, Step.QUIET), (Step.QUIET,)):
        yield _advance(source, step)
    for change in departures.bulk_operations(state, names):
        if change.kind is WideKind.BACKFILL:
            source.apply(c.EndBackfill(NO_REQUEST, change.id, True))
    source.apply(*(c.Expire(*held) for held in state.leases.items()))
    yield _advance(source, Step.SEALED) and not departures.tie_refusal(Ties.scanned(state), names)
    digest = b""
    for number, piece in enumerate(filter(None, transfer.export(state, names))):
        digest = transfer.chain(digest, piece)
        yield target.apply(c.StagePiece(epoch, number, piece))
    yield target.apply(c.VerifyArrival(epoch, digest))
    yield _advance(source, Step.RELEASED)


def _install_and_purge(source, target, departure):
    state = source.state
    source.cluster.now_ms += 1
    activate = c.ActivateArrival(departure.epoch, departure.seal_time_ms, departure.quiet_time_ms)
    while not target.apply(activate):
        yield
    while (departure := state.moves.departure).step is not Step.PURGED:
        yield
        namespace = departure.namespaces[departure.purged_count]
        jobs = tuple(name for name in state.jobs if namespace_of(name) == namespace)
        _advance(source, Step.PURGING, jobs[-2:])


ACTIONS = {
    add_shard: 0.3,
    remove_shard: 0.2,
    exchange: 1,
    flood_outbox: 0.3,
    place: 0.5,
    administer: 0.3,
    move: 4,
    abort_move: 0.3,
}
