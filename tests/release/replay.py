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
        case msgspec.Struct(until_ms=0):  # queue limits, whose last field no release has
            return msgspec.structs.astuple(value)[:-1]
        case msgspec.Struct():
            return msgspec.structs.astuple(value)
    return value


def digests(logs):
    for number, log in enumerate(logs):
        state = State()
        for index, stamp_ms, payloads in log:
            results = describe(apply_payloads(state, index, stamp_ms, payloads))
            yield f"log {number} entry {index}: {hashlib.sha256(snapshot(state)).hexdigest()}"
            yield from (repr(result) for each in results for result in each)


if __name__ == "__main__":
    print(*digests(msgspec.msgpack.decode(Path(sys.argv[1]).read_bytes())), sep="\n")
