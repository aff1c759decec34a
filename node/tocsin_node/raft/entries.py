"""Encodes, decodes and applies the log entries that hold commands."""

import hashlib
from collections.abc import Callable, Sequence

import msgspec

from tocsin_node.raft._core import REGULAR
from tocsin_node.raft.errors import ApplyFailed

# A function that applies one log entry. It takes the log index, the entry's timestamp in UTC
# milliseconds and its commands, and returns one result per command. It must not raise.
ApplyFn = Callable[[int, int, Sequence[bytes]], Sequence[object]]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, list[bytes]]).decode


def encode_entry(stamp_ms: int, commands: list[bytes]) -> bytes:
    return REGULAR + _encode((stamp_ms, commands))


def commands_of(entry: bytes) -> tuple[int, list[bytes]] | None:
    """The timestamp and commands of a log entry; None for a no-op or membership entry."""
    return _decode(memoryview(entry)[1:]) if entry[:1] == REGULAR else None


def apply_commands(apply: ApplyFn, index: int, entry: bytes) -> Sequence[object]:
    """Passes a REGULAR entry's commands to `apply`, and returns its results. Raises ApplyFailed."""
    try:
        stamp_ms, commands = _decode(memoryview(entry)[1:])
        results = apply(index, stamp_ms, commands)
        if len(results) != len(commands):
            raise AssertionError(f"{len(results)} results for {len(commands)} commands")
    except Exception as error:
        # Raise ApplyFailed to stop the node. PySyncObj on its own would retry the entry forever.
        sha256 = hashlib.sha256(entry).hexdigest()
        raise ApplyFailed(index, sha256, reason_of(error)) from error
    return results


def reason_of(error: Exception) -> str:
    """An exception of the state machine, with the notes that name its command and the remedy."""
    return "; ".join([f"{type(error).__name__}: {error}", *getattr(error, "__notes__", ())])
