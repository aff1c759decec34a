"""Every mutant still fits the source that it quotes. `make mutation` checks that each is caught."""

import importlib
from pathlib import Path

import pytest

from tests.mutation import mutant


def test_no_mutant_is_stale():
    files = sorted(Path(mutant.__file__).parent.glob("test_*.py"))
    for file in files:
        importlib.import_module(f"tests.mutation.{file.stem}")
    assert len(mutant.DECLARED) > len(files) > 0
    stale = []
    for mutation in mutant.DECLARED:
        try:
            mutant.compile_mutant(mutation)
        except (AssertionError, SyntaxError) as error:
            where = f"{mutation.function.__module__}.{mutation.function.__qualname__}"
            stale.append(f"{mutation.name} ({where}): {str(error).splitlines()[0]}")
    assert not stale, "\n".join(["Update these in tests/mutation:", *stale])


@pytest.mark.parametrize(("old", "new"), [("return True", "pass"), ("in range(count)", "in gone")])
def test_a_mutant_that_no_longer_fits_is_noticed(old, new, monkeypatch):
    monkeypatch.setattr(mutant, "DECLARED", [])
    with pytest.raises(AssertionError, match=r"must occur once|is stale"):
        mutant.compile_mutant(mutant.Mutation("planted", mutant.seeds, old, new))
