"""An edit merges a run's input with the new definition, and loses nothing that its trigger gave."""

import json
import random

import msgspec
import pytest

from tests.support.seeds import chosen_seed
from tocsin_node.core import given, payloads
from tocsin_node.core.model import Cause, JobSpec, Origin, Param

DECLARED = (("tocsin.signature", "abc"),)


def spec(args=None, params=(), **more):
    payload = json.dumps(args).encode() if args else b""
    return JobSpec("h", payload, params=tuple(params), **more)


def triggered(payload, **more):
    return Origin(Cause.TRIGGER, None, 0, 0, 1, payload=payload, **more)


def input_of(origin):
    return json.loads(origin.payload or b"{}"), json.loads(origin.params or b"{}")


def nested(depth):
    return b'{"a":' + b"[" * (depth - 1) + b"]" * (depth - 1) + b"}"


@pytest.mark.parametrize(
    "value",
    [[{"sku": n} for n in range(5_000)], "{[" * 600, '\\"[' * 600, ["\\", *[[]] * 600]],
    ids=["many objects", "brackets in text", "escaped quotes", "escaped backslash"],
)
def test_only_depth_makes_a_payload_unreadable(value):
    arguments = payloads.arguments(json.dumps({"a": value}).encode())
    assert json.loads(bytes(arguments["a"])) == value


def test_the_limit_on_depth():
    assert payloads.arguments(nested(payloads.DEPTH_MAX)) is not None
    assert payloads.arguments(nested(payloads.DEPTH_MAX + 1)) is None
    hidden = b'{"b":"' + b"]" * 600 + b'",' + nested(payloads.DEPTH_MAX + 1)[1:]
    assert payloads.arguments(hidden) is None


@pytest.mark.parametrize("payload", [nested(501), b'{"x": "own", "y": NaN}'])
def test_input_that_cannot_be_read_is_not_merged(payload):
    assert (
        given.merged(triggered(payload), spec(), spec(params=[Param("x", "STRING", "d")])) is None
    )
    assert given.merged(triggered(payload), spec(), spec({"url": "new"})) is None


def test_a_payload_that_is_no_object_stays_as_it_is():
    origin = triggered(b"\x00raw")
    assert given.merged(origin, spec(), spec({"a": 1}, [Param("x", "STRING", "d")])) == origin


def test_an_argument_returns_from_a_parameter_as_it_was_written():
    plain, typed = spec(), spec(params=[Param("code", "INTEGER")])
    moved = given.merged(triggered(b'{"code": "007"}'), plain, typed)
    assert input_of(moved) == ({}, {"code": 7})
    assert input_of(given.merged(moved, typed, plain)) == ({"code": "007"}, {})
    assert input_of(given.without_params_from_arguments(moved)) == ({"code": "007"}, {})


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        (spec({"a": 1}, labels=DECLARED), ({"a": 1, "who": "ann"}, {})),
        (spec({"who": "all"}), ({"who": "ann"}, {})),
        (spec({"a": 1}), ({}, {"who": "ann"})),  # The handler might ignore it, so the run is held.
    ],
)
def test_a_removed_parameter_becomes_an_argument_if_the_handler_cannot_miss_it(new, expected):
    origin = triggered(None, params=b'{"who":"ann"}')
    assert input_of(given.merged(origin, spec(params=[Param("who", "STRING")]), new)) == expected


def test_the_input_for_a_definition_does_not_depend_on_the_edits_before_it():
    seed = chosen_seed()
    print("seed", seed)
    rng, names = random.Random(seed), "abcde"

    def some(count):
        return rng.sample(names, rng.randint(0, count))

    def any_spec():
        params = [Param(name, rng.choice(["STRING", "INTEGER"]), "0") for name in some(3)]
        return spec({name: rng.randint(10, 99) for name in some(3)}, params)

    for _ in range(500):
        first, last = spec(dict.fromkeys(some(3), 1)), any_spec()
        own = {name: rng.choice([2, "03"]) for name in some(3)}
        defaults = {name: 1 for name in json.loads(first.payload or b"{}") if name not in own}
        defaults = {name: 1 for name in defaults if rng.random() < 0.7}
        start = triggered(msgspec.json.encode(defaults | own), default_args=tuple(defaults))
        origin, current = start, first
        for edit in [any_spec() for _ in range(rng.randint(1, 4))]:
            origin, current = given.merged(origin, current, edit), edit
        assert input_of(given.merged(origin, current, first)) == input_of(start)
        direct = given.merged(start, first, last)
        assert input_of(given.merged(origin, current, last)) == input_of(direct)
