"""The quick YAML writer gives PyYAML's text, for job files and for `-o yaml`."""

import random

import pytest
import yaml

from tests.support.seeds import chosen_seed
from tocsin._specs import job_words
from tocsin._specs.simple_yaml import Writer

WORDS = ["a", "b/c", "0", "1e3", "0x1f", "1_0", "1:30", "2027-01-01", "no", "null", "None", "e"]
WORDS += ["~", "=", "<<", "---", "...", "é", "😀"]
PIECES = [*WORDS, *" :#-'\"\n\t*,[]{}!&%@`|>?\\.\x85\xa0", "x" * 30, "some words " * 4]
OTHERS = [None, True, False, 1, -7, 1.0, 0.0, -0.0, 1e16, float("inf")]


def text(rng):
    return "".join(rng.choices(rng.choice([PIECES, [*WORDS, *" :#'"]]), k=rng.randrange(5)))


def value(rng, depth):
    kind, count = rng.random(), rng.randrange(3)
    if depth and kind < 0.3:
        return [value(rng, depth - 1) for _ in range(count)]
    if depth and kind < 0.6:
        return {text(rng): value(rng, depth - 1) for _ in range(count)}
    return text(rng) if kind < 0.9 else rng.choice(OTHERS)


class Plain(yaml.SafeDumper):
    def ignore_aliases(self, data):
        return True


@pytest.mark.parametrize(("dumper", "width"), [(Plain, 80), (job_words._Dumper, 96)])
def test_the_text_is_that_of_pyyaml(dumper, width):
    rng, writer = random.Random(chosen_seed()), Writer(dumper, width)
    nested = {"a": [[1, [2]], {"b": [], "c": {"d": [{"e": {}}]}}], "f": OTHERS}
    for data in nested, *(value(rng, 3) for _ in range(500)):
        expected = yaml.dump(data, Dumper=dumper, sort_keys=False, allow_unicode=True, width=width)
        assert writer.dump(data) == expected


@pytest.mark.parametrize(("dumper", "width"), [(Plain, 80), (job_words._Dumper, 96)])
def test_long_commands_and_scripts_are_written_as_by_pyyaml(dumper, width):
    rng, writer = random.Random(chosen_seed()), Writer(dumper, width)
    for _ in range(200):
        gaps = rng.choice([[" "], [" ", " ", "  "], [" ", " ", "\n"], [" ", "\n", "\n\n", "\n "]])
        words = rng.choices([*WORDS, "x" * 30, "'", "#", "a:"], k=rng.randrange(1, 60))
        command = "".join(word + rng.choice(gaps) for word in words)[: rng.choice([-1, -1, None])]
        data = rng.choice([{"a": command, "b": 1}, [command], {"a": [{"b": [command]}]}])
        expected = yaml.dump(data, Dumper=dumper, sort_keys=False, allow_unicode=True, width=width)
        assert writer.dump(data) == expected


@pytest.mark.parametrize("end", ["a b", "a: b", "é b"])
def test_a_long_line_is_folded_at_the_same_place(end):
    for length in range(60, 90):
        data = {"key": [{"inner": "x" * length + end}]}
        assert Writer(Plain, 80).dump(data) == yaml.safe_dump(data, allow_unicode=True)
