"""Replays logs and prints, for each entry, its results and a digest of the snapshot.

Runs under both the released and the current code: `python replay.py LOGS`.
"""

import hashlib
import sys
from pathlib import Path

import msgspec

from tocsin_node.core.model import Job, Run
from tocsin_node.core.result import Applied, Rejected
from tocsin_node.core.snapshot import snapshot
from tocsin_node.replica import State, apply_payloads

try:
    from tocsin_node.core import transfer
except ImportError:  # before 0.3.0
    transfer = None
try:
    from tocsin_node.core.compat import trimmed
except ImportError:  # before 0.2.0

    def trimmed(value):
        return value


def describe(value):
    match value:
        case list() | tuple():
            return [describe(each) for each in value]
        case Applied():
            return value.repeated, describe(value.value)
        case Rejected():
            # Which of several active runs is named has always depended on the node's snapshots.
            return value.reason, {**value.detail, "run": "run" in value.detail}
        case Run():
            return value.name, value.state, value.last_token, value.ready_time_ms, value.result
        case Job():
            return value.name, value.version, value.mark_time_ms, value.due_time_ms
        case msgspec.Struct():
            fields = trimmed(value)  # without added fields that have their defaults
            return describe(msgspec.structs.astuple(value) if fields is value else fields)
    return value


def digests(logs):
    for number, log in enumerate(logs):
        state = State()
        for index, stamp_ms, payloads in log:
            results = describe(apply_payloads(state, index, stamp_ms, payloads))
            yield f"log {number} entry {index}: {hashlib.sha256(snapshot(state)).hexdigest()}"
            yield from (repr(result) for each in results for result in each)
            if transfer and (move := state.moves.departure) and move.step == "sealed":
                copy = b"".join(transfer.export(state, move.namespaces))
                yield f"copy for the target: {hashlib.sha256(copy).hexdigest()}"


if __name__ == "__main__":
    print(*digests(msgspec.msgpack.decode(Path(sys.argv[1]).read_bytes())), sep="\n")
