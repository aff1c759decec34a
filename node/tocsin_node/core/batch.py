"""Packs many commands into one log operation, which is smaller and faster to decode.

An "operation" is the byte string that is proposed to Raft. It holds either a single encoded command
or a "pack" of several. A pack starts with a byte that no command can start with. Applying a pack is
the same as applying its commands in order, and each command gets its own result.

Within a pack, consecutive commands that differ only in their job or run become a "group", which
stores their common part once. Groups are numbered by their own tags, separately from commands.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import ClassVar

import msgspec

from tocsin_node.core.command import (
    AnyCommand,
    Command,
    Complete,
    Decision,
    Fire,
    Grant,
    Plan,
    UnknownCommand,
    check_schema,
    decode,
    encode,
)
from tocsin_node.core.compat import trimmed
from tocsin_node.core.model import AttemptOutcome

MARK = b"\xc1"  # the first byte of a pack; no MessagePack value starts with this byte
COMMANDS_MAX = 1_000  # the most commands in one pack, which bounds the time to apply it
BYTES_MAX = 64 * 1024  # the size limit of a pack; a single command may exceed it

_SUCCEEDED = AttemptOutcome.SUCCEEDED


class Group(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class of groups. A group stores similar commands with one list per varying field."""


class Commands(Group, frozen=True, tag=0):
    """Commands that are not grouped."""

    commands: list[AnyCommand]


class Fires(Group, frozen=True, tag=1):
    """`Fire` commands for several jobs that have the same decisions and the same plan."""

    mark_time_ms: int
    decisions: tuple[Decision, ...]
    plan: Plan
    names: list[str]
    uids: list[int]
    versions: list[int]

    def marks(self) -> list[int]:
        """Each job's mark (the time up to which it was decided) when the leader planned this."""
        return [self.mark_time_ms] * len(self.names)

    def commands(self) -> list[Fire]:
        rows = zip(self.names, self.uids, self.versions, self.marks(), strict=True)
        return [Fire(*seen, self.decisions, self.plan) for seen in rows]


class MixedFires(Fires, frozen=True, tag=80):
    """A `Fires` group whose jobs have different marks, as is usual until they first fire."""

    schema: ClassVar[int] = 5

    mark_times_ms: list[int]

    def marks(self) -> list[int]:
        return self.mark_times_ms


class Grants(Group, frozen=True, tag=2):
    """`Grant` commands that lease runs to the same worker process."""

    worker_id: str
    instance_id: str
    runs: list[str]


class Successes(Group, frozen=True, tag=3):
    """`Complete` commands that each report a successful attempt."""

    runs: list[str]
    tokens: list[int]
    results: list[bytes]  # one per run, or empty if no run has a result

    def commands(self) -> list[Complete]:
        rows = zip(self.runs, self.tokens, self.results or [b""] * len(self.runs), strict=True)
        return [Complete(run, token, _SUCCEEDED, result) for run, token, result in rows]


AnyGroup = Commands | Fires | MixedFires | Grants | Successes

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[list[AnyGroup]] = msgspec.msgpack.Decoder(list[AnyGroup])


def pack(commands: Sequence[Command | Group], *, trim: bool = True) -> list[bytes]:
    """Encodes commands and groups, in order, as the byte strings to propose to Raft.

    With `trim`, fields that newer schemas added are omitted if they have their defaults (see
    compat.py). Trimming takes time, and is needed only while a member runs an older release.
    """
    payloads: list[bytes] = []
    written = {id(one): _encode(one, trim) for one in commands if isinstance(one, Group)}
    for piece in _pieces(commands, written):
        if len(piece) == 1 and not isinstance(piece[0], Group):
            payloads.append(encode(piece[0]))
        else:
            payloads.append(_packed(piece, written, trim))
    return payloads


def unpack(payload: bytes) -> list[AnyCommand | AnyGroup]:
    """Decodes the bytes of one Raft operation into commands and groups of commands.

    Raises:
        UnknownCommand: a newer release wrote the bytes; stop the node.
        msgspec.DecodeError: the bytes are damaged; stop the node.
    """
    if payload[:1] != MARK:
        return [decode(payload)]
    try:
        groups = _decoder.decode(memoryview(payload)[1:])
    except msgspec.ValidationError as error:
        raise UnknownCommand(
            f"the log contains commands unknown to this release ({error}): a newer release "
            "wrote them; upgrade this node"
        ) from error
    found: list[AnyCommand | AnyGroup] = []
    for group in groups:
        if isinstance(group, Commands):
            for command in group.commands:
                check_schema(command)
            found += group.commands
        else:
            found.append(group)
    return found


def size(one: Command | Group) -> int:
    """The number of commands in a group, or 1 for a command."""
    if isinstance(one, Fires):
        return len(one.names)
    return len(one.runs) if isinstance(one, Grants | Successes) else 1


def _pieces(
    commands: Sequence[Command | Group], written: Mapping[int, bytes]
) -> Iterator[Sequence[Command | Group]]:
    """Splits commands into sequences that each fit in one pack.

    Args:
        written: the encoded bytes of each `Group` in `commands`, keyed by the group's `id()`.
    """
    if len(commands) == 1:
        yield commands
        return
    start, size = 0, 0
    for at, command in enumerate(commands):
        grown = size + (
            len(written[id(command)]) if isinstance(command, Group) else _size_bytes(command)
        )
        if at > start and (at - start >= COMMANDS_MAX or grown > BYTES_MAX):
            yield commands[start:at]
            start, grown = at, grown - size
        size = grown
    if start < len(commands):
        yield commands[start:]


def _size_bytes(command: Command) -> int:
    """Returns a command's size in a pack: estimated for frequent commands, else measured."""
    if isinstance(command, Complete):
        output = len(command.result) + len(command.error_message) + len(command.details)
        if command.parts:
            output += len(command.parts)
        return 40 + len(command.run) + output
    if isinstance(command, Grant):
        return 10 + len(command.run)
    if isinstance(command, Fire) and len(command.decisions) <= 1:
        return 40 + len(command.name)
    return len(_encoder.encode(command))


def _encode(value: object, trim: bool) -> bytes:
    return _encoder.encode(trimmed(value) if trim else value)


def _packed(commands: Sequence[Command | Group], written: Mapping[int, bytes], trim: bool) -> bytes:
    groups: list[bytes] = []
    alone: list[Command] = []  # consecutive commands that are in no group
    at = 0
    while at < len(commands):
        command = commands[at]
        end = at + 1
        while end < len(commands) and _go_together(command, commands[end]):
            end += 1
        if end - at > 1 or isinstance(command, Group):
            if alone:
                groups.append(_encode((0, alone), trim))
                alone = []
            groups.append(
                written.get(id(command)) or _encode(_group(command, commands[at:end]), trim)
            )
        else:
            alone.append(command)
        at = end
    if alone:
        groups.append(_encode((0, alone), trim))
    count = len(groups)
    header = bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
    return MARK + header + b"".join(groups)


def _go_together(first: Command | Group, other: Command | Group) -> bool:
    if type(first) is not type(other):
        return False
    if isinstance(first, Fire) and isinstance(other, Fire):
        return (
            first.mark_time_ms == other.mark_time_ms
            and first.plan == other.plan
            and first.decisions == other.decisions
        )
    if isinstance(first, Grant) and isinstance(other, Grant):
        return first.instance_id == other.instance_id and first.worker_id == other.worker_id
    if isinstance(first, Complete) and isinstance(other, Complete):
        return _is_plain(first) and _is_plain(other)
    return False


def _is_plain(report: Complete) -> bool:
    """Whether a `Complete` reports a success, and sets no field that a `Successes` group lacks."""
    return (
        report.outcome is _SUCCEEDED
        and not report.error_kind
        and not report.error_message
        and not report.details
        and report.retryable
        and not report.retry_after_ms
        and report.parts is None
        and not report.ignores_period
    )


def _group(first: Command | Group, commands: Sequence[Command | Group]) -> Group:
    if isinstance(first, Fire):
        fires = [command for command in commands if isinstance(command, Fire)]
        return Fires(
            first.mark_time_ms,
            first.decisions,
            first.plan,
            [fire.name for fire in fires],
            [fire.uid for fire in fires],
            [fire.version for fire in fires],
        )
    if isinstance(first, Grant):
        runs = [command.run for command in commands if isinstance(command, Grant)]
        return Grants(first.worker_id, first.instance_id, runs)
    reports = [command for command in commands if isinstance(command, Complete)]
    results = [report.result for report in reports]
    return Successes(
        [report.run for report in reports],
        [report.token for report in reports],
        results if any(results) else [],
    )
