"""Crashes, diverging replicas and broken rules, which the fuzzer of the state machine must find."""

import pytest

from tests.fuzz import interruptions
from tests.fuzz.log import Observer
from tests.fuzz.search import Search
from tests.mutation.mutant import Mutation, assert_caught, compile_mutant, seeds
from tocsin_node.core import machine
from tocsin_node.core.rules.auth import issuing
from tocsin_node.core.rules.by_request import turns
from tocsin_node.core.rules.fan_out import children, parents
from tocsin_node.core.rules.pipelines import backfill


def search():
    found = Search(0)
    for number in range(1_000):
        print("history", number)
        found.play_next()


def interrupt_repairs():
    for case in interruptions.cases([7], ["repair"]):
        if case.interruption.startswith("delete:"):
            interruptions.play(case, Observer())


CRASHES = [
    Mutation(
        "the end of a repair looks up a run that it has removed",
        backfill._cancel_runs,
        "state.runs.get(name)",
        "state.runs[name]",
        interrupt_repairs,
    ),
    Mutation(
        "a cancelled parent looks up a child that is not stored",
        parents._cancel_step,
        "state.runs.get(",
        "state.runs.__getitem__(",
    ),
]
DIVERGENCE = Mutation(
    "a restore ends leases in the order of an index",
    machine._begin_incarnation,
    "sorted(state.leases)",
    "state.leases",
)
WRONG_ROLES = [
    Mutation(
        "a new token also gets the roles of earlier ones",
        issuing.principals,
        "wanted.roles and name in exact",
        "False",
    ),
    Mutation("a new token raises another", issuing.refusal, "!= new.roles", "is None"),
    Mutation(
        "a new token in an access file raises an unlisted one",
        issuing._is_issued,
        "return is_valid and",
        "return False and",
    ),
]
# Each pair restores two rules of schema 9.
COMBINATIONS = [
    [Mutation(name, function, "schemas.PARENTS_TAKE_TURNS", "99") for function in functions]
    for name, functions in {
        "a superseded parent leaves its parts": (turns.make_way, children._is_superseded),
        "the order of an index decides whose turn it is": (parents._start, turns._rivals),
    }.items()
]


@pytest.mark.parametrize("pair", COMBINATIONS, ids=lambda pair: pair[0].name)
def test_a_swarm_history_finds_the_combination(pair, caplog, monkeypatch):
    mutation, other = pair
    monkeypatch.setattr(other.function, "__code__", compile_mutant(other))
    assert_caught(mutation, caplog, default=seeds(Search(0).play_swarm, 4_000))


@pytest.mark.parametrize("mutation", CRASHES, ids=lambda each: each.name)
def test_the_crash_is_found(mutation, caplog):
    assert_caught(mutation, caplog, default=search, failures=KeyError)


def test_the_divergence_is_found(caplog):
    assert_caught(DIVERGENCE, caplog, default=search)


@pytest.mark.parametrize("mutation", WRONG_ROLES, ids=lambda each: each.name)
def test_the_wrong_role_is_found(mutation, caplog):
    assert_caught(mutation, caplog, default=search)
