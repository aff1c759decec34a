"""Importing a worker from `module:attribute`."""

import sys

import pytest

from tocsin._loading import LoadError, load_worker

GOOD = "from tocsin import Worker\nworker = Worker(slots=3)\nclass box:\n    inner = worker\n"


@pytest.fixture
def module(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield tmp_path / "loaded_app.py"
    sys.modules.pop("loaded_app", None)


@pytest.mark.parametrize(
    "reference", ["loaded_app:worker", "loaded_app.py:worker", "loaded_app:box.inner"]
)
def test_a_worker_is_found_in_the_current_directory(module, reference):
    module.write_text(GOOD)
    assert load_worker(reference).slots == 3


@pytest.mark.parametrize(
    ("source", "reference", "message"),
    [
        (GOOD, "loaded_app", "must have the form module:attribute"),
        (GOOD, "a/b:worker", "must have the form module:attribute"),
        (GOOD, "no_such_app.jobs:worker", "no module named no_such_app.jobs in "),
        (GOOD, "loaded_app:wroker", r"does not define wroker; did you mean loaded_app:worker\?"),
        (GOOD, "loaded_app:box", "is of type type, not a tocsin.Worker"),
        ("\nimport no_such_lib", "loaded_app:w", r"'no_such_lib' \(.*loaded_app.py, line 2\)"),
        ("def (", "loaded_app:w", r"SyntaxError: .*loaded_app.py, line 1\)"),
        ("raise SystemExit(0)", "loaded_app:w", "cannot import loaded_app: SystemExit"),
    ],
)
def test_each_failure_has_its_own_message(module, source, reference, message):
    module.write_text(source)
    with pytest.raises(LoadError, match=message):
        load_worker(reference)
