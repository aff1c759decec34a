"""The Python reference is complete, its docstrings match the code, and its examples work."""

import asyncio
import dataclasses
import datetime
import doctest
import inspect
import logging
import re
import sqlite3

import pytest
from scripts.python_reference import EXAMPLE_SETUP, Page, entries, parse

import tocsin
from tests.docs.pages import ROOT
from tests.release.interface import public_names
from tocsin.testing import Cluster

# The commands' own code, and constants and aliases that only tune or annotate the library.
UNLISTED = re.compile(r"tocsin_node|tocsin\.(cli|crontab|workers)\b|tocsin\.(client|worker):")
VALUES = Page().values


def documented():
    """Every public function, class, method and property, including inherited ones."""
    for name, value in VALUES.items():
        if callable(value):
            yield name, value
        for base in getattr(value, "__mro__", ()):
            if base.__module__.startswith("tocsin"):
                for member, raw in vars(base).items():
                    is_code = inspect.isfunction(getattr(raw, "__func__", raw))
                    if not member.startswith("_") and (is_code or isinstance(raw, property)):
                        yield f"{name}.{member}", getattr(value, member)


DOCUMENTED = dict(documented())
EXAMPLES = [
    name
    for name, value in DOCUMENTED.items()
    if ">>>" in (value.__doc__ or "") and not name.startswith("AsyncClient.")
]


def test_every_public_name_is_on_the_page():
    page = (ROOT / "docs/reference/python.md").read_text()
    listed = set(re.findall(r"(?m)^(?:#+ |\| `)([\w.]+)", page))
    wanted = {
        name if name in tocsin.__all__ else f"{module.removeprefix('tocsin.')}.{name}"
        for module, name in (each.split(":") for each in public_names() if not UNLISTED.match(each))
    }
    wanted |= {f"Client.{name}" for name in dir(tocsin.AsyncClient) if not name.startswith("_")}
    assert {"Client.trigger", "Job", "fencing.SqlFence"} <= wanted
    assert wanted - listed == set()


def test_every_public_name_has_a_docstring():
    # A dataclass without a docstring gets its signature as one.
    missing = [
        name
        for name, value in DOCUMENTED.items()
        if not value.__doc__ or value.__doc__.startswith(f"{name.rpartition('.')[2]}(")
    ]
    assert missing == []


def test_documented_arguments_and_fields_exist():
    for name, value in DOCUMENTED.items():
        sections = parse(value)
        arguments, fields = (
            {each for names, _ in entries(sections.get(title, "")) for each in names}
            for title in ("Args", "Attributes")
        )
        if arguments:
            assert arguments <= inspect.signature(value).parameters.keys(), name
        if dataclasses.is_dataclass(value) and "__dataclass_fields__" in vars(value):
            assert fields <= {field.name for field in dataclasses.fields(value)}, name


def test_the_main_calls_have_examples():
    assert {"Client", "AsyncClient", "Client.trigger", "Context", "Cron"} <= set(EXAMPLES)


@pytest.mark.parametrize("name", EXAMPLES)
async def test_example(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with Cluster.embedded(now="2027-01-01T00:00:00Z") as cluster:
        names = {key.rpartition(".")[2]: value for key, value in VALUES.items()}
        names |= {"asyncio": asyncio, "logging": logging, "sqlite3": sqlite3}
        names |= {key: getattr(datetime, key) for key in ("UTC", "datetime", "timedelta")}
        names["Client"] = cluster.sync_client
        names["AsyncClient"] = lambda: tocsin.AsyncClient(cluster._pool())
        exec(EXAMPLE_SETUP, names)  # noqa: S102 - our own page
        with names["client"]:
            await cluster.serve(names["worker"])
            test = doctest.DocTestParser().get_doctest(DOCUMENTED[name].__doc__, names, name, "", 0)
            report = []
            result = await asyncio.to_thread(doctest.DocTestRunner().run, test, out=report.append)
    assert result.attempted
    assert not result.failed, "".join(report)


def test_methods_from_a_private_base_class_are_listed():
    text = (ROOT / "docs/reference/python.md").read_text()
    for method in ("job", "sync", "sync_async"):
        assert f"#### Worker.{method}\n" in text


def test_every_public_signature_can_be_inspected():
    """`inspect.signature` evaluates annotations, which fails for a name under TYPE_CHECKING."""
    classes = [value for value in VALUES.values() if inspect.isclass(value)]
    methods = [each for cls in classes for _, each in inspect.getmembers(cls, inspect.isfunction)]
    functions = [value for value in VALUES.values() if inspect.isfunction(value)]
    assert Cluster.__init__ in methods
    for function in *functions, *methods:
        inspect.signature(function)
