"""The division of the tests between `.ci/run` and `.ci/run --all`."""

import re
from types import SimpleNamespace

import pytest

from tests import budget


@pytest.mark.parametrize("entry", budget.ESSENTIAL)
def test_a_renamed_test_does_not_drop_out_of_ci(entry):
    path, _, function = entry.partition("::")
    assert (budget.TESTS / path).exists()
    if function:
        assert re.search(rf"def {function}\(", (budget.TESTS / path).read_text())


def test_each_test_is_in_exactly_one_part(monkeypatch):
    monkeypatch.setattr(budget, "ESSENTIAL", ("a/", "b/test_x.py", "b/test_y.py::test_one"))
    essential = ["a/test_x.py::test_any", "b/test_x.py::test_any", "b/test_y.py::test_one[2]"]
    rest = ["ab/test_x.py::test_any", "b/test_y.py::test_one_more", "b/test_z.py::test_one"]
    broad = ["a/test_x.py::test_broad", "b/test_z.py::test_broad"]
    items = [
        SimpleNamespace(id=each, path=budget.TESTS / each.split("::")[0], name=each.split("::")[1])
        for each in (*essential, *rest, *broad)
    ]
    for item in items:
        item.get_closest_marker = {"broad": item.id in broad}.get
    parts = budget.divide(items)
    assert {part: [item.id for item in parts[part]] for part in parts} == {
        "broad": broad,
        "essential": essential,
        "rest": rest,
    }
    assert [budget.has_essential(item.path) for item in items] == [1, 1, 1, 0, 1, 0, 1, 0]
