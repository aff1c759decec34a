"""The bounds on the dates that runs pass to their followers."""

from tocsin_node.core import dates
from tocsin_node.core.model import After, JobSpec, Param


def chain(length, first):
    """Jobs named by number. Each runs after the one before it, and has a date of its own."""
    specs = {"0": first}
    for number in range(1, length):
        params = tuple(Param(f"{name}{number}", "DATE", "2027-01-01") for name in "ab")
        specs[str(number)] = JobSpec("h", after=(After(str(number - 1)),), params=params)
    return specs


def test_the_nearest_dates_are_passed_on():
    found = dates.of_time(chain(20, JobSpec("h")).get, "19", 0)
    assert len(found) == dates.PASSED_MAX
    assert [each.name for each in found[:4]] == ["", "a19", "b19", "a18"]


def test_the_search_for_a_schedule_ends():
    specs, asked = chain(100, JobSpec("h")), []
    dates.of_time(lambda name: asked.append(name) or specs[name], "99", 0)
    assert len(asked) == dates.DEPTH_MAX
