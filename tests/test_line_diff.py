"""Comparing two texts takes bounded work, and always gives a true account of the edit."""

import difflib
import random

import pytest

from tocsin._specs import line_diff
from tocsin._specs.line_diff import changed_lines


def script(word, lines=2_000):
    return "\n".join(f"- {word}: {n}" if n % 2 else f"  shop: {n // 2 % 50}" for n in range(lines))


def test_many_repeated_lines_take_bounded_work(monkeypatch):
    steps = 0
    search = difflib.SequenceMatcher.find_longest_match

    def counted(self, alo, ahi, blo, bhi):
        nonlocal steps
        steps += sum(1 + len(self.b2j.get(line, ())) for line in self.a[alo:ahi])
        return search(self, alo, ahi, blo, bhi)

    monkeypatch.setattr(difflib.SequenceMatcher, "find_longest_match", counted)
    assert ("+", "- key: 1999") in changed_lines(script("id"), script("key"))
    assert 0 < steps <= 200_000


def test_a_small_edit_of_a_long_script_is_shown_alone():
    before = script("id", 20_000)
    changed = changed_lines(before, before.replace("- id: 9999\n", "- id: none\n"))
    assert [line for line in changed if line[0] != " "] == [
        ("-", "- id: 9999"),
        ("+", "- id: none"),
    ]


@pytest.mark.parametrize("seed", range(10))
def test_both_texts_can_be_read_from_a_comparison_that_ran_out_of_steps(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(line_diff, "STEPS_MAX", rng.choice((0, 300, 1_000)))
    old, new = (rng.choices("abcdefgh", k=rng.randrange(1, 60)) for _ in range(2))
    changed = changed_lines("\n".join(old), "\n".join(new), context=100)
    assert [line for mark, line in changed if mark != "+"] == old
    assert [line for mark, line in changed if mark != "-"] == new
