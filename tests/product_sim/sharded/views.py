"""Reduces a reply to what must not depend on shards: all but timing and token values."""

import dataclasses
import re
from collections.abc import Mapping
from datetime import datetime

# Every other time follows from the instant at which a request or an entry happened.
NOMINAL_TIMES = {
    *("nominal_time", "next_fire_time", "covers_from_time", "covers_to_time"),
    *("old_time", "new_time", "local_time", "local_new_time"),
}
# Log indexes, and what is made from them or at random.
TOKENS = {
    *("uid", "etag", "revision", "job_version", "log_index", "fencing_token", "highest_token"),
    *("idempotency_key", "id", "sequence", "token_id", "sha256", "secret", "worker_id"),
}
# Of the runs that end together, any can be the last.
RACES = {"last_run", "last_run_state"}
_LEFT_OUT = TOKENS | RACES
_VARYING = (
    (re.compile(r"(/after-[\w~-]+)[.\w~-]*"), r"\1"),  # the upstream job's uid
    (re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z"), "TIME"),
)


def view(value):
    """Plain data. Lists are sorted, since runs are listed in the order in which they came."""
    if dataclasses.is_dataclass(value):
        value = {each.name: getattr(value, each.name) for each in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return {key: _field(key, each) for key, each in value.items() if key not in _LEFT_OUT}
    if isinstance(value, list | tuple | set | frozenset):
        return sorted(map(view, value), key=repr)
    if isinstance(value, str):
        for pattern, replacement in _VARYING:
            value = pattern.sub(replacement, value)
        return str(value)
    return value


def _field(key, value):
    return "TIME" if isinstance(value, datetime) and key not in NOMINAL_TIMES else view(value)


def difference(one, other, path=""):
    """Describes the first place at which two views differ."""
    if isinstance(one, dict) and isinstance(other, dict) and one.keys() == other.keys():
        key = next(key for key in one if one[key] != other[key])
        return difference(one[key], other[key], f"{path}{one.get('name', '')}.{key}")
    if isinstance(one, list) and isinstance(other, list):
        one, other = _without(one, other), _without(other, one)
        if len(one) == len(other):
            return difference(one[0], other[0], f"{path} ")
    return f"{path}: {one!r:.600} with one group, but {other!r:.600} with shards"


def _without(items, others):
    left = list(items)
    for each in others:
        if each in left:
            left.remove(each)
    return left
