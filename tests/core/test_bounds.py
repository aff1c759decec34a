"""Tests can lower every fixed bound of `core/`, and see when it is crossed."""

import ast
import functools
import importlib
from fnmatch import fnmatchcase

from tests.support.bounds import BOUNDS, CORE, EXEMPT, ROOT, lowered, never_crossed
from tocsin_node.core.model import Fence
from tocsin_node.core.store.fences import Fences
from tocsin_node.core.store.sorted_ints import SortedInts
from tocsin_node.leader import job_cleaner


@functools.cache
def modules():
    found = []
    for path in sorted((ROOT / "core").rglob("*.py")):
        name = ".".join(path.relative_to(ROOT / "core").with_suffix("").parts)
        found.append((name.removesuffix(".__init__"), ast.parse(path.read_text())))
    return found


def numbers():
    for module, tree in modules():
        for statement in tree.body:
            if isinstance(statement, ast.Assign | ast.AnnAssign):
                values = vars(importlib.import_module(CORE + module))
                for node in ast.walk(statement):
                    is_set = isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
                    if is_set and type(values.get(node.id)) in (int, float):
                        yield f"{module}.{node.id}", values[node.id]


def test_every_number_is_a_bound_that_tests_lower_or_is_exempt():
    found = dict(numbers())
    patterns = [pattern for each in EXEMPT.values() for pattern in each]
    exempt = {p: {name for name in found if fnmatchcase(name, p)} for p in patterns}
    assert set(found).difference(*exempt.values()) == set(BOUNDS), "see tests/support/bounds.py"
    assert [pattern for pattern, names in exempt.items() if not names] == []
    assert [name for name, bound in BOUNDS.items() if bound.low >= found[name]] == []


def limiting_operands(node):
    if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("min", "islice", "deque")):
        return [*node.args, *(each.value for each in node.keywords)]
    return list(ast.iter_child_nodes(node)) if isinstance(node, ast.Compare | ast.Slice) else []


def test_no_bound_is_a_bare_number():
    found = [
        f"{module}: {ast.unparse(node)}"
        for module, tree in modules()
        for node in ast.walk(tree)
        for operand in limiting_operands(node)
        if (text := ast.unparse(operand).lstrip("-")).isdecimal() and int(text) > 4
    ]
    assert found == ["batch: count < 16"]  # MessagePack's format for short arrays


def test_a_bound_is_lowered_where_it_was_imported_and_is_put_back():
    code = SortedInts.add.__code__
    with lowered() as crossed:
        assert job_cleaner.DELETED_RUNS_MAX == 2
    assert never_crossed(crossed) == sorted(BOUNDS)
    assert (job_cleaner.DELETED_RUNS_MAX, SortedInts.add.__code__) == (100, code)


def test_only_crossings_are_counted():
    dropped, spare = "store.fences.FENCES_DROPPED_MAX", "store.fences.FENCE_ENDS_SPARE"
    with lowered({dropped: 2, spare: 1}) as crossed:
        fences = Fences()
        for end_ms in range(1, 5):
            assert crossed[spare] == 0
            fences.put(fence("a", end_ms))
        fences.put(fence("b", 1))
        fences.put(fence("c", 1))
        for left in 1, 0:
            fences.begin_entry()
            fences.drop_expired(10)
            assert len(fences) == left
    assert crossed == {dropped: 1, spare: 1}


def fence(resource, end_ms):
    return Fence(
        resource=resource, token=1, run="default/job/1", update_time_ms=0, end_time_ms=end_ms
    )
