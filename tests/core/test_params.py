"""Rules check parameter values exactly as a trigger does."""

import pytest

from tocsin import params as public
from tocsin_node.core import given, param_values
from tocsin_node.core.model import Param

TEXTS = (
    *(
        "",
        "all",
        "0",
        "7",
        "+7",
        "-7",
        "07",
        " 7",
        "7.0",
        "7.5",
        ".5",
        "1e3",
        "1e999",
        "nan",
        "1_0",
    ),
    *(str(2**53 - 1), str(2**53), "9" * 101, "true", "False", "yes", "\u0667"),
    *("2027-03-01", "2027-02-30", "20270301"),
)
CHOICES = {"STRING": "all", "INTEGER": "7", "NUMBER": "7", "BOOLEAN": "true", "DATE": "2027-03-01"}


@pytest.mark.parametrize("kind", [each for each in public.ParamType if each.name != "UNKNOWN"])
def test_rules_and_triggers_allow_the_same_values(kind):
    variants = [{}, {"choices": (CHOICES[kind],)}]
    if kind in ("INTEGER", "NUMBER"):
        variants += [{"minimum": 0.0}, {"maximum": 7.0}]
    for options in variants:
        for text in TEXTS:
            try:
                expected = public.allowed(public.Param("p", kind, **options), text)
            except ValueError:
                expected = None
            found = param_values.allowed(Param("p", str(kind), **options), text)
            assert (found, type(found)) == (expected, type(expected)), (options, text)


def test_rules_know_the_built_in_handlers():
    assert given.BUILT_IN_HANDLERS == public.BUILT_IN_HANDLERS
