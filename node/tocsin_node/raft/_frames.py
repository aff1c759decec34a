"""The wire format between nodes: framing and all message types.

A frame is a length (4 bytes, big-endian), a type byte and a msgpack map. The length counts the
bytes that follow, and is checked before the body is buffered. An unknown type or a body that does
not match its type raises BadFrame. This module reads no sockets and unpickles nothing.

To add a message type, add a TypedDict with its fields, and a line in `_TYPES` with a new code.
"""

import struct
from typing import Annotated, Any, Final, NotRequired, TypedDict

import msgspec

# A message can hold two log entries of the maximum size (4 MiB each). The last MiB is for the other
# fields and the framing.
FRAME_BYTES_MAX = 9 * 1024 * 1024
# The size limit for frames from a peer that has not identified itself yet.
HELLO_BYTES_MAX = 4096
PROTOCOL_VERSION = 1

LENGTH = struct.Struct(">I")

# A decoded message is a dict with its type under the key "type", as in PySyncObj.
Message = dict[str, Any]

Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
ShortText = Annotated[str, msgspec.Meta(max_length=256)]


class BadFrame(Exception):
    """The peer sent bytes that are not a valid frame in this protocol version."""


class FrameTooLarge(BadFrame):
    """The frame's length exceeds the link's current limit."""


class LogState(msgspec.Struct):
    """A node's current term, whether it has voted in that term, and its last log entry."""

    term: Count
    voted: bool
    last_index: Count
    last_term: Count


class Progress(msgspec.Struct):
    """What one node is known to have stored in its data folder. Each value is a lower bound.

    Attributes:
        folder: the data folder's random ID.
        term: the latest term that the node is known to have reached.
        voted: whether it voted in `term`.
        acked: the highest log index that it acknowledged in `term`.
        committed: the highest committed log index that it stored, in any term.
    """

    folder: ShortText
    term: Count = 0
    voted: bool = False
    acked: Count = 0
    committed: Count = 0


class Hello(TypedDict):
    """The first frame in each direction, which identifies the sender.

    Attributes:
        folder: the random ID of the sender's data folder.
        starts: how many times a node has started on that folder.
        start: a random ID of the current start, which tells two copies of a folder apart.
        schema: the newest command schema that a leader may enable by itself.
        supported: the newest that the sender supports; absent unless it holds an older one.
        incarnation: the cluster's incarnation; empty if the cluster was never restored.
        rejoining: whether the sender lost its disk and has no vote yet.
        first_index: the index at which the sender's log began; 0 if unknown.
        members: the founders' ids, sorted.
        log: the sender's term, vote and last log entry.
        stored: the highest committed index on the sender's disk.
        expects: the sender's record of what the receiver has stored. A receiver that has less has
            lost data (see _rollback.py).
        backup: the fingerprint of the backup that the cluster was restored from, if any.
        new: whether the sender's folder still awaits acceptance by the other founders. A receiver
            that accepts the folder sends a keep-alive at once, so that the sender learns of it (see
            _founding.py).
        shard: the sender's shard; absent for shard 0.
    """

    protocol: Count
    cluster_id: ShortText
    node_id: ShortText
    folder: ShortText
    starts: Count
    start: ShortText
    schema: NotRequired[Count]
    supported: NotRequired[Count]
    incarnation: NotRequired[ShortText]
    rejoining: NotRequired[bool]
    first_index: NotRequired[Count]
    members: NotRequired[list[ShortText]]
    log: NotRequired[LogState]
    stored: NotRequired[Count]
    expects: NotRequired[Progress]
    backup: NotRequired[ShortText]
    new: NotRequired[bool]
    shard: NotRequired[Count]


class Refused(TypedDict):
    """The reason for a refusal, sent before the link is closed so that both nodes can log it.

    `established` is true if the sender has taken part in a cluster, or was restored from a backup.
    """

    reason: ShortText
    detail: Annotated[str, msgspec.Meta(max_length=1024)]
    established: NotRequired[bool]


class AppendEntries(TypedDict):
    """Log entries or a heartbeat. `clock` is the leader's cluster time (UTC ms), if it is known."""

    term: Count
    commit_index: Count
    entries: list[tuple[bytes, Count, Count]]
    prevLogIdx: Count | None
    prevLogTerm: Count | None
    clock: NotRequired[Count]


class Ack(TypedDict):
    term: Count
    next_node_idx: Count
    reset: bool
    success: bool


class RequestVote(TypedDict):
    term: Count
    last_log_index: Count
    last_log_term: Count


class ResponseVote(TypedDict):
    term: Count


class StaleTerm(TypedDict):
    term: Count


class TimeoutNow(TypedDict):
    term: Count


class PreVote(TypedDict):
    """Asks whether the receiver would vote for the sender in `term`. It changes no state.

    `fit` is whether the sender considers its disk, clock and tzdata good enough to lead. `wall`
    (its wall time) and `tzdata` (its tzdata version) let the receiver make its own judgement.
    """

    term: Count
    round: Count
    last_log_index: Count
    last_log_term: Count
    fit: bool
    wall: NotRequired[Count]
    tzdata: NotRequired[ShortText]
    disk_low: NotRequired[bool]


class PreVoteReply(TypedDict):
    """The answer to the PreVote with the same `round`. `term` is the sender's own current term."""

    term: Count
    round: Count
    granted: bool


class Ping(TypedDict):
    """Asks a peer to confirm that the sender, the leader of `term`, still leads.

    A ping with `round` 0 is only a keep-alive, and gets no answer. `stored` is the highest
    committed index on the sender's disk.
    """

    term: Count
    round: Count
    stored: NotRequired[Count]


class Pong(TypedDict):
    term: Count
    round: Count
    fit: bool


class RejoinReady(TypedDict):
    """Tells the leader that the sender, which is rejoining, is connected to every member.

    A member accepts one connection per node id, so no earlier process with the sender's id can
    still be connected. `configuration` is the log index of the member list that the sender used.
    """

    term: Count
    configuration: NotRequired[Count]


class Admit(TypedDict):
    """Sent by the leader: the rejoining receiver may vote again once it has stored `index`."""

    term: Count
    index: Count


class VotesAgain(TypedDict):
    """Announces that the sender, which was rejoining when it connected, has regained its vote."""


class SnapshotChunk(TypedDict):
    """Part of the snapshot at entry `index`. Empty `data` asks how many bytes have arrived."""

    term: Count
    index: Count
    index_term: Count
    size: Count
    offset: Count
    data: bytes


class SnapshotAck(TypedDict):
    """Confirms that the first `offset` bytes of the snapshot at entry `index` have arrived."""

    term: Count
    index: Count
    offset: Count


class StateDigest(TypedDict):
    """A hash of the sender's state after log entry `index`.

    If `answer` is set, the receiver replies with its own hash for that index. `form` is the version
    of the state's encoding; only hashes of the same form are compared. If `request` is set, the
    message carries no hash, and asks the receiver to compute one or to take a snapshot at `index`
    (see _comparison.py).
    """

    index: Count
    form: Count
    digest: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    answer: bool
    request: NotRequired[ShortText]


class ClockPing(TypedDict):
    """Asks for the receiver's wall time. `sent` is the sender's monotonic time, echoed back."""

    sent: Count


class ClockPong(TypedDict):
    """Answers a ClockPing with the sender's wall time (UTC ms) and its reasons not to lead."""

    sent: Count
    wall: Count
    unfit: Annotated[list[ShortText], msgspec.Meta(max_length=16)]
    tzdata: ShortText
    standbys: NotRequired[Count]
    clock: NotRequired[Count]  # cluster time, if the sender knows it


_TYPES: Final[dict[int, tuple[str, Any]]] = {
    1: ("hello", Hello),
    2: ("refused", Refused),
    3: ("append_entries", AppendEntries),
    4: ("next_node_idx", Ack),
    5: ("request_vote", RequestVote),
    6: ("response_vote", ResponseVote),
    7: ("stale_term", StaleTerm),
    8: ("timeout_now", TimeoutNow),
    9: ("pre_vote", PreVote),
    10: ("pre_vote_reply", PreVoteReply),
    11: ("ping", Ping),
    12: ("pong", Pong),
    13: ("snapshot_chunk", SnapshotChunk),
    14: ("snapshot_ack", SnapshotAck),
    15: ("state_digest", StateDigest),
    24: ("admit", Admit),
    25: ("rejoin_ready", RejoinReady),
    26: ("votes_again", VotesAgain),
    20: ("clock_ping", ClockPing),
    21: ("clock_pong", ClockPong),
}
_CODES = {name: bytes((code,)) for code, (name, _) in _TYPES.items()}
_DECODERS = {code: (name, msgspec.msgpack.Decoder(shape)) for code, (name, shape) in _TYPES.items()}
_encode = msgspec.msgpack.Encoder().encode


def encode(message: Message) -> bytes:
    """Encodes a message as a frame.

    Raises:
        AssertionError: its type does not exist, or it is larger than a peer would accept.
    """
    code = _CODES.get(message["type"])
    if code is None:
        raise AssertionError(f"no message type {message['type']!r}")
    body = _encode(message)
    if len(body) >= FRAME_BYTES_MAX:
        raise AssertionError(f"a {message['type']} of {len(body)} bytes cannot be sent")
    return b"".join((LENGTH.pack(len(body) + 1), code, body))


def decode(frame: bytes) -> Message:
    """Decodes a frame whose length prefix has been removed.

    Raises:
        BadFrame: the type is unknown, or the body does not match it.
    """
    found = _DECODERS.get(frame[0]) if len(frame) else None
    if found is None:
        raise BadFrame(f"unknown message type {frame[0]}" if len(frame) else "an empty frame")
    name, decoder = found
    try:
        message: Message = decoder.decode(memoryview(frame)[1:])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadFrame(f"not a {name}: {error}") from error
    message["type"] = name
    return message


class FrameReader:
    """Cuts a stream of bytes into frames, keeping at most one unfinished frame."""

    def __init__(self) -> None:
        self.limit_bytes = HELLO_BYTES_MAX
        self._kept = bytearray()

    def feed(self, data: bytes | memoryview) -> None:
        self._kept += data

    def next(self) -> Message | None:
        """Returns the next message, or None if its frame has not arrived completely.

        Raises:
            BadFrame: the stream cannot be read any further.
        """
        kept = self._kept
        if len(kept) < LENGTH.size:
            return None
        (length,) = LENGTH.unpack_from(kept)
        if length > self.limit_bytes:
            raise FrameTooLarge(f"a frame of {length} bytes; the limit is {self.limit_bytes}")
        end = LENGTH.size + length
        if len(kept) < end:
            return None
        frame = bytes(memoryview(kept)[LENGTH.size : end])
        del kept[:end]
        return decode(frame)
