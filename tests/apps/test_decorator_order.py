"""A decorator above `@worker.job` is reported, unless it returns the job itself."""

import sys
import textwrap

import pytest

from tests.support.modules import new_module
from tocsin.errors import SyncError
from tocsin.testing import Cluster, run_handler

START = """
import functools
from tocsin import Worker

worker = Worker(app="shop")

def bare(function):
    return lambda *args, **kwargs: function(*args, **kwargs)

def wrapping(function):
    return functools.wraps(function)(bare(function))

class Bare:
    def __init__(self, function):
        self.function = function
    def __call__(self, *args, **kwargs):
        return self.function(*args, **kwargs)

class Wrapping(Bare):
    def __init__(self, function):
        functools.update_wrapper(self, function)
        super().__init__(function)

class Proxy(Bare):
    def __getattr__(self, name):
        return getattr(self.function, name)

def marking(function):
    function.marked = True
    return function
"""
WRAPPERS = ["bare", "wrapping", "Bare", "Wrapping", "Proxy", "functools.cache"]
IGNORED = {
    **{name: f"@{name}\n@worker.job\ndef pay(): ..." for name in WRAPPERS},
    "async": "@bare\n@worker.job(\n    every='1h',\n)\nasync def pay(): ...",
    "above and below": "@bare\n@worker.job('pay')\n@wrapping\ndef pay(): ...",
    "below without wraps": "@bare\n@worker.job('p', handler='p')\n@bare\ndef pay(): ...",
    "stacked": "@bare\n@worker.job('a')\n@worker.job('b')\ndef pay(): ...",
    "between": "@worker.job('a', handler='a')\n@wrapping\n@worker.job\ndef pay(): ...",
    "own decorator": "def task(f):\n    return wrapping(worker.job(f))\n@task\ndef pay(): ...",
    "called": "def pay(): ...\npay = bare(worker.job(pay))",
    "rebound": "@worker.job\ndef pay(): ...\npay = wrapping(pay)",
    "factory": "def make():\n    @Bare\n    @worker.job\n    def pay(): ...\nmake()",
    "class": "class Jobs:\n    @bare\n    @worker.job\n    def pay(): ...",
    "handler": "@wrapping\n@worker.handler\ndef pay(ctx): ...\n@worker.job\ndef other(): ...",
}
HARMLESS = {
    "none": "@worker.job\ndef pay(): ...",
    "returns the job": "@marking\n@worker.job\ndef pay(): ...",
    "below": "@worker.job\n@wrapping\ndef pay(): ...",
    "object below": "@worker.job\n@Wrapping\ndef pay(): ...",
    "stacked": "@worker.job('a')\n@marking\n@worker.job('b')\ndef pay(): ...",
    "called": "def pay(): ...\njob = worker.job(wrapping(pay))",
    "registers": "def task(f):\n    worker.job(wrapping(f))\n    return f\n@task\ndef pay(): ...",
    "factory": "def make():\n    @marking\n    @worker.job\n    def pay(): ...\nmake()",
    "static": "class Jobs:\n    @staticmethod\n    @worker.job\n    def pay(): ...",
    "name used again": "@worker.job\ndef pay(): ...\ndef pay(): ...",
    "loop": textwrap.dedent("""
        for name in "ab":
            @worker.job(name, handler=name)
            @wrapping
            def pay(): ...
            @worker.handler(name * 2)
            @wrapping
            def handle(ctx): ...
    """),
}


@pytest.fixture
def load(monkeypatch):
    def load(source):
        module = new_module("shop_jobs")
        monkeypatch.setitem(sys.modules, "shop_jobs", module)
        exec(START + source, vars(module))  # noqa: S102
        return module

    return load


async def warnings_of(worker, caplog):
    """What the sync and the start of the worker report."""
    async with Cluster.embedded() as cluster:
        try:
            synced = (await worker.sync_async(cluster.client)).warnings
        except SyncError as error:
            synced = set(error.refusals)  # Stacked decorators declare several jobs.
        await cluster.serve(worker)
    return list(synced), [text for text in caplog.messages if "decorator" in text]


@pytest.mark.parametrize("source", IGNORED.values(), ids=IGNORED)
async def test_the_sync_and_the_worker_name_the_function(load, source, caplog):
    (synced,), (started,) = await warnings_of(load(source).worker, caplog)
    is_refused = source != IGNORED["handler"]  # A sync stores no handler.
    assert synced.endswith("tocsin.intended=decorator") == is_refused
    assert started.startswith("shop_jobs.")
    assert "pay: runs do not pass through the decorator above @worker." in started
    assert started.partition(": ")[2] in synced
    assert started.partition(": ")[0] in synced


@pytest.mark.parametrize("source", HARMLESS.values(), ids=HARMLESS)
async def test_nothing_is_reported_if_runs_call_what_the_name_stands_for(load, source, caplog):
    assert await warnings_of(load(source).worker, caplog) == ([], [])


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_run_handler_warns_and_runs_what_a_worker_would(load, wrapper):
    module = load(f"@{wrapper}\n@worker.job\ndef pay(amount: int): return amount")
    with pytest.warns(RuntimeWarning, match=r"shop_jobs\.pay: .*put @worker\.job first"):
        assert run_handler(module.pay, amount=7).result == 7
