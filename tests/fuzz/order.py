"""Gives a second replica the opposite order in every index that claims to have none."""

import copy
from operator import attrgetter

from tocsin_node.core import schemas

_SETS = attrgetter(
    "waiting", "leases", "tombstones", "failed", "strays", "run_indexes", "families.started",
    "families.orphans", "families.children", "keyed.cancelled",
)  # fmt: skip
_TABLES_OF_SETS = attrgetter(
    "dependants", "needed_by", "subscriptions", "calendar_jobs", "families.lanes", "roster.by_queue"
)
_OF_A_JOB = attrgetter("pending", "untriggered", "active")

FIRST_WITH_TURNS = 9  # the schema that added `overlap: per_key`


def oppose(live, other):
    """Released schemas let some rules read an order. Those indexes get the same order instead."""
    if live.schema < schemas.STORED_ORDER:
        for own, twin in _common(live.run_indexes, other.run_indexes):
            for field in "pending", "scheduled", "active", "shuffled":
                setattr(twin, field, copy.copy(getattr(own, field)))
        return
    pairs = list(zip(_SETS(live), _SETS(other), strict=True))
    of_turns = _common(live.keyed.unfinished, other.keyed.unfinished)
    for tables in zip(_TABLES_OF_SETS(live), _TABLES_OF_SETS(other), strict=True):
        pairs += [tables, *_common(*tables)] if tables[0] else []
    jobs = _common(live.run_indexes, other.run_indexes)
    for own, twin in jobs + [(own.children, twin.children) for own, twin in jobs]:
        if own and twin:
            pairs += zip(_OF_A_JOB(own), _OF_A_JOB(twin), strict=True)
            pairs += [(own.scheduled, twin.scheduled)] * twin.shuffled
            of_turns.append((own.keyless, twin.keyless))
    _arrange(pairs, reversed)
    _arrange(of_turns, iter if live.schema == FIRST_WITH_TURNS else reversed)


def _common(live, other):
    return [(value, other[key]) for key, value in live.items() if key in other]


def _arrange(pairs, direction):
    for live, other in pairs:
        if len(other) > 1:
            for key in filter(other.__contains__, direction(live)):
                other[key] = other.pop(key)
