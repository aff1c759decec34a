"""Compares what this release prints with what an earlier one printed for the same data."""

import re

import yaml

from tests.release.withdrawn import WITHDRAWN
from tests.support.released import V0_9

WITHDRAWN_KEYS = {re.sub("_(.)", lambda found: found[1].upper(), name) for name in WITHDRAWN}
# Releases up to 0.9.0 also printed these. Add those of `WITHDRAWN` here before you empty it.
WITHDRAWN_KEYS |= {"listingWarning", "listingWarningRun", "stalls"}
WITHDRAWN_KEYS |= {"unrepairedCount", "firstUnrepairedTime", "lastUnrepairedTime"}
WITHDRAWN_KEYS |= {"failedRunCount", "firstFailedRunTime", "failedRunsOutdated"}
WITHDRAWN_KEYS |= {"droppedRunCount", "lastDroppedRunTime"}
# The reasons of inferred settings that have other words now.
REWORDED = {"it sets overlap: in_order": "its runs go in order"}
# An export names each of these wherever an apply would otherwise choose a newer default.
EARLIER_DEFAULTS = {
    "shell": "/bin/sh",
    "overlap": "queue_one",
    "misfire": "latest",
    "min_parts": 0,
    "hold_key": False,
    "max_attempts": 3,
    "retry_initial": "10s",
    "retry_max": "1h",
}


def assert_same_jobs(exported, recorded, release):
    """An export has the settings of a release's own. It names the defaults that changed since."""
    if release.schema > V0_9.schema:
        assert jobs_of(exported) == recorded
        return
    exported = exported.replace("default: today in UTC\n", "default: today\n")
    pairs = zip(yaml.safe_load_all(exported), recorded, strict=True)
    for new, old in pairs:
        named = {key: value for key, value in EARLIER_DEFAULTS.items() if key in new}
        assert new == named | old
        if "command" in old and not old["command"].startswith("#!"):
            assert "shell" in new, new


def jobs_of(export):
    return list(yaml.safe_load_all(export))


def assert_kept(found, recorded, ignored=frozenset()):
    """Lists of JSON objects agree, apart from new and withdrawn keys and the `ignored` ones."""
    kept = [_still_printed({key: each[key] for key in each.keys() - ignored}) for each in recorded]
    assert without_new_keys(found, kept) == kept


def _still_printed(old):
    if isinstance(old, list):
        return list(map(_still_printed, old))
    if not isinstance(old, dict):
        return REWORDED.get(old, old)
    dropped = set(WITHDRAWN_KEYS)
    if old.get("minParts") == 0 and old.get("parts", {}).get("names") != ["_list"]:
        dropped.add("minParts")  # It is now unset unless the job lists its parts.
    return {key: _still_printed(value) for key, value in old.items() if key not in dropped}


def without_new_keys(new, old):
    if isinstance(new, list) and isinstance(old, list) and len(new) == len(old):
        return list(map(without_new_keys, new, old))
    if not (isinstance(new, dict) and isinstance(old, dict)):
        return new
    return {key: without_new_keys(new.get(key), old[key]) for key in old}
