"""Installs the verified data of a move on the target shard, a bounded part per log entry.

It reuses the snapshot loaders. After each step, the state is consistent enough to be saved in a
snapshot. Eviction waits until the last step, because it would remove runs and versions that the
remaining data refers to.
"""

import dataclasses
from collections.abc import Callable
from itertools import count
from typing import Any

import msgspec
from msgspec.structs import replace

from tocsin_node.core import schemas, snapshot
from tocsin_node.core.model import Extra, Host, ScopeLimits, namespace_of, release_order
from tocsin_node.core.rules.by_request.sweep import Sweep
from tocsin_node.core.rules.recovery import outages, restores
from tocsin_node.core.store.job_tables import JOB_TABLES
from tocsin_node.core.store.state import State
from tocsin_node.core.store.transfers import Manifest, Transfer
from tocsin_node.core.transfer.exporting import LENGTH_BYTES
from tocsin_node.core.transfer.purging import remove_some

STEP_ROWS = 2_000  # a step ends once it has installed this many rows or bytes
STEP_BYTES = 512 * 1024

# A function that installs the decoded rows of a section. Its third argument is the section's name.
_Installer = Callable[[State, Transfer, str, Any], None]
# The row types of the sections that occur only in moves, and not in snapshots.
_ROW_TYPES: dict[str, Any] = {
    "outputs": list[str],
    "queue_levels": list[ScopeLimits],
    "request_floor": list[int],
}


def install_step(state: State, epoch: int) -> bool:
    """Installs a bounded part of an arriving copy. True once nothing is left to install."""
    transfer = state.transfers.incoming.get(epoch)
    if transfer is None:
        return True
    manifest = transfer.manifest
    assert manifest is not None, f"the copy of epoch {epoch} is not verified"
    if not transfer.is_installing:
        if state.index <= manifest.index:
            state.sharding.raise_index(manifest.index)
            return False
        if not remove_some(state, manifest.namespaces):
            return False
        transfer = replace(transfer, is_installing=True, new_ids=_new_ids(state, manifest))
        restores.inherit(state, manifest.restore_time_ms)
        outages.record(state, manifest.outages)
    rows = size = 0
    while transfer.piece < transfer.count and rows < STEP_ROWS and size < STEP_BYTES:
        length, transfer = _take(state, transfer, LENGTH_BYTES)
        unit, transfer = _take(state, transfer, int.from_bytes(length, "big"))
        size += len(unit)
        for chunk in msgspec.msgpack.decode(unit, type=list[bytes]):
            rows += _install(state, transfer, chunk)
        state.loaded_templates.clear()
    if transfer.piece < transfer.count:
        state.transfers.put(transfer)
        return False
    state.transfers.drop(epoch)
    # The installed runs are missing from the change feed, so a watch that resumes from an earlier
    # revision must not rely on the feed.
    state.feed.forget(state.index)
    return True


def _take(state: State, transfer: Transfer, size: int) -> tuple[bytes, Transfer]:
    """Reads the next `size` bytes of the received pieces, and deletes each fully read piece.

    Returns the bytes, and the `Transfer` with its read position advanced.
    """
    pieces, number, offset = state.transfers.pieces, transfer.piece, transfer.offset
    parts = []
    while size:
        piece = pieces[transfer.epoch, number]
        parts.append(part := piece[offset : offset + size])
        size, offset = size - len(part), offset + len(part)
        if offset == len(piece):
            del pieces[transfer.epoch, number]
            number, offset = number + 1, 0
    return b"".join(parts), replace(transfer, piece=number, offset=offset)


def _install(state: State, transfer: Transfer, chunk: bytes) -> int:
    """Installs one chunk, and returns its number of rows."""
    name, rows = snapshot.decode_section(chunk, _ROW_TYPES)
    INSTALLERS[name](state, transfer, name, rows)
    return len(rows if isinstance(rows, list) else msgspec.structs.astuple(rows)[0])


def _new_ids(state: State, manifest: Manifest) -> dict[int, int]:
    """Chooses new ids for arriving bulk operations whose ids this shard already uses.

    Ids are log indexes, so two shards may use the same one. The new ids are unused past indexes,
    which no later operation can get.
    """
    taken = {*state.wide, *state.reruns}
    arriving = frozenset(manifest.operations)
    free = (id_ for id_ in count(state.index - 1, -1) if id_ not in taken and id_ not in arriving)
    return {id_: next(free) for id_ in manifest.operations if id_ in taken}


def _plain(state: State, transfer: Transfer, name: str, rows: Any) -> None:
    snapshot.load_section(state, name, rows)


def _while_subscribed(state: State, transfer: Transfer, name: str, rows: Any) -> None:
    if state.subscriptions:
        snapshot.load_section(state, name, rows)


def _operations(state: State, transfer: Transfer, name: str, rows: list[Any]) -> None:
    rows = [replace(row, id=transfer.new_ids.get(row.id, row.id)) for row in rows]
    snapshot.load_section(state, name, rows)


def _calendars(state: State, transfer: Transfer, name: str, rows: list[Any]) -> None:
    snapshot.load_section(state, name, rows)
    state.changed_calendars.update((calendar.name, None) for calendar in rows)


def _jobs(state: State, transfer: Transfer, name: str, rows: Any) -> None:
    snapshot.load_section(state, name, rows)
    state.changed_jobs.update((job, state.jobs[job]) for job in rows.name)
    state.transfers.installed_index = state.index


def _runs(state: State, transfer: Transfer, name: str, rows: Any) -> None:
    for at, origin in enumerate(rows.origins if transfer.new_ids else ()):
        if origin.rerun in transfer.new_ids:
            rows.origins[at] = replace(origin, rerun=transfer.new_ids[origin.rerun])
    snapshot.load_section(state, name, rows)
    state.changed_runs.update((run, state.runs[run]) for run in rows.name)
    state.usage.shelve_passed_outputs()


def _finished(state: State, transfer: Transfer, name: str, rows: list[str]) -> None:
    """Merges finished runs into this shard's eviction order; see store/shelves.py."""
    snapshot.load_section(state, name, rows)
    state.finished.sort(rows, lambda run: state.runs[run].stage.end_index)
    state.usage.rank()
    shelves = state.usage.finished
    for run in map(state.runs.__getitem__, rows):
        if run.end_index < shelves.next_index and run.stage.extra is not Extra.UNDONE:
            shelves[namespace_of(run.name)].append(run.name, run.end_index)


def _outputs(state: State, transfer: Transfer, name: str, rows: list[str]) -> None:
    """Queues the moved runs' outputs for eviction by when each run's last attempt ended."""
    shelves = state.usage.outputs
    for run in map(state.runs.__getitem__, rows):
        if (end_index := run.attempts[-1].end_index) < shelves.next_index:
            shelves[namespace_of(run.name)].append(run.name, end_index)


def _evicted(state: State, transfer: Transfer, name: str, rows: list[Any]) -> None:
    """Records the source's evictions, so that a watch resumed on this shard learns of them."""
    for row in rows:
        state.retention.note_eviction(*row)
    state.feed.dropped_revision = max(state.feed.dropped_revision, *(row[1] for row in rows))


def _fences(state: State, transfer: Transfer, name: str, rows: list[Any]) -> None:
    for fence in rows:
        known = state.fence(fence.resource)
        if known is None or known.token < fence.token:
            state.fences.put(fence)


def _requests(state: State, transfer: Transfer, name: str, rows: Any) -> None:
    """Adds the requests whose ids this shard lacks, so that a repeat is never applied again."""
    requests = state.requests
    for id_, request in zip(rows.id, rows.each(), strict=True):
        if id_ not in requests:
            # A repeated backfill request finds its bulk operation by `request.index`. If that
            # operation got a new id on this shard, the request must use it too.
            index = request.index
            if index in transfer.new_ids and request.subject.count("/") == 1:
                index = transfer.new_ids[index]
            subject = request.subject
            if state.schema >= schemas.MARKS_COPIED_SWEEPS and (swept := Sweep.read(subject)).done:
                subject = dataclasses.replace(swept, is_copy=True).words()
            requests.load([id_], iter([replace(request, index=index, subject=subject)]))


def _request_floors(state: State, transfer: Transfer, name: str, rows: list[Any]) -> None:
    for owner, floor_ms in rows:
        state.requests.raise_floor(owner, floor_ms)


def _request_floor(state: State, transfer: Transfer, name: str, rows: list[int]) -> None:
    state.requests.floor_ms = max(state.requests.floor_ms, *rows)


def _queue_levels(state: State, transfer: Transfer, name: str, rows: list[ScopeLimits]) -> None:
    """Copies what is left of each queue's rate limit, since only the source shard was using it."""
    for gate in rows:
        scope = gate.kind, gate.name
        if (own := state.gates.get(scope)) is not None and own.version == gate.version:
            state.spend(scope, replace(own, level=gate.level, level_time_ms=gate.level_time_ms))


def _hosts(state: State, transfer: Transfer, name: str, rows: list[Host]) -> None:
    for host in rows:
        own = state.roster.hosts.get((host.queue, host.name))
        if own is None:
            state.roster.put(replace(host, revision=state.index))
        else:
            joined_ms = min(own.join_time_ms, host.join_time_ms)
            missed = {each.job: each for each in own.missed + host.missed}
            state.roster.put(replace(own, join_time_ms=joined_ms, missed=tuple(missed.values())))


def _zone_rules(state: State, transfer: Transfer, name: str, rows: list[Any]) -> None:
    """Adds time zone rules, and keeps each zone's versions sorted by tzdata release.

    The order matters because a zone's first stored version is the first to be dropped.
    """
    rules = state.zone_rules
    for key, release, data in rows:
        if (key, release) not in rules:
            rules[key, release] = data
            state.changed_zones[key, release] = None
            kept = [named for named in rules if named[0] == key]
            for named in sorted(kept, key=lambda named: release_order(named[1])):
                rules[named] = rules.pop(named)


def _zones(state: State, transfer: Transfer, name: str, rows: list[Any]) -> None:
    for key, release in rows:
        state.zones.setdefault(key, release)


INSTALLERS: dict[str, _Installer] = {
    **dict.fromkeys(("calendar_versions", "versions", "templates", "ledger", "results"), _plain),
    **dict.fromkeys(("pauses", "deadlines", "gates", "halts", "incidents", "removed"), _plain),
    "deleted_schedules": _plain,
    "undone": _plain,
    **{each.name: _while_subscribed if each.needs_subscription else _plain for each in JOB_TABLES},
    "evicted": _evicted,
    "wide": _operations,
    "reruns": _operations,
    "calendars": _calendars,
    "jobs": _jobs,
    "runs": _runs,
    "finished": _finished,
    "outputs": _outputs,
    "fences": _fences,
    "requests": _requests,
    "request_floors": _request_floors,
    "request_floor": _request_floor,
    "queue_levels": _queue_levels,
    "hosts": _hosts,
    "zone_rules": _zone_rules,
    "zones": _zones,
}
