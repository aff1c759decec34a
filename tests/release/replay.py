"""Replays logs and prints, for each entry, digests of its results and of the snapshot.

Runs under both the released and the current code: `python replay.py LOGS`.
"""

import hashlib
import re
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
            return value.reason, re.sub(r"waits for \S+ to end", "overlaps", value.message)
        case Run():
            return value.name, value.state, value.last_token, value.ready_time_ms, value.result
        case Job():
            return value.name, value.version, value.mark_time_ms, value.due_time_ms
    return value


def digests(logs):
    for number, log in enumerate(logs):
        state = State()
        for index, stamp_ms, payloads in log:
            results = repr(describe(apply_payloads(state, index, stamp_ms, payloads))).encode()
            both = [hashlib.sha256(data).hexdigest()[:12] for data in (results, snapshot(state))]
            yield f"log {number} entry {index}: {both}"


if __name__ == "__main__":
    print(*digests(msgspec.msgpack.decode(Path(sys.argv[1]).read_bytes())), sep="\n")
