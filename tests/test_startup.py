"""Each kind of process loads only the modules that it uses."""

import os
import subprocess
import sys

import pytest

from tests.support.cluster import running
from tocsin_node.config import load

COMMAND = """
import atexit, gc, sys
atexit.register(lambda: print(gc.isenabled(), gc.get_freeze_count(), *sys.modules, file=sys.stderr))
from tocsin.cli import main
main()
"""

APPLICATION = """
import tocsin
notes = open("notes", "w")
notes.write("flushed at exit")
worker = tocsin.Worker(app="shop")
@worker.job(cron="0 3 * * *")
def report(): ...
"""

FIRST_TRIGGERS = """
from concurrent.futures import ThreadPoolExecutor
import shop
with ThreadPoolExecutor(8) as threads:
    print(*threads.map(lambda _: shop.report.trigger().name, range(8)))
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("node"), 1) as cluster:
        yield cluster


def tocsin(node, *arguments, cwd=None):
    """Returns the output, whether the collector ran with frozen objects, and the loaded modules."""
    command = [sys.executable, "-c", COMMAND, "-c", node.scratch.config, *arguments]
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    enabled, frozen, *modules = done.stderr.splitlines()[-1].split()
    return done.stdout, enabled == "True" and int(frozen) > 0, modules


def loaded_by(module):
    program = f"import sys, {module}; print(*sys.modules)"
    return set(subprocess.check_output([sys.executable, "-c", program], text=True).split())


def test_listing_jobs_loads_no_other_command_and_no_file_reader(node):
    tocsin(node, "job", "create", "hello", "--cron", "0 3 * * *", "--command", "true")
    output, is_tuned, modules = tocsin(node, "job", "list")
    assert "default/hello" in output
    assert is_tuned
    commands = {name for name in modules if name.startswith("tocsin.cli.job.")}
    assert commands == {
        f"tocsin.cli.job.{name}" for name in ("listing", "dismiss", "undone", "_summary")
    }
    unused = "tocsin.worker", "tocsin._imports", "tocsin._specs.job_fields", "tocsin_node"
    unused += "rich", "msgspec", "pydantic", "httpcore"
    assert [name for name in modules if name.startswith(unused)] == []


def test_a_command_that_is_given_addresses_loads_no_yaml(node):
    address = load(node.scratch.config).nodes[0].api_address
    assert "yaml" not in tocsin(node, "job", "list", "--endpoints", address)[2]


def test_help_loads_neither_the_public_types_nor_protobuf(node):
    _, _, modules = tocsin(node, "job", "--help")
    assert {"tocsin.types", "google.protobuf", "grpc"}.intersection(modules) == set()


def test_an_application_that_a_command_loaded_is_finalized_at_exit(node, tmp_path):
    (tmp_path / "shop.py").write_text(APPLICATION)
    tocsin(node, "job", "sync", "shop:worker", cwd=tmp_path)
    assert (tmp_path / "notes").read_text() == "flushed at exit"


def test_declaring_a_job_loads_nothing_of_a_deploy():
    program = (
        "import sys, tocsin\n"
        "def work(): ...\n"
        "tocsin.Worker(app='shop', namespace='shop').job('a', cron='0 3 * * *')(work)\n"
        "print(*sys.modules)"
    )
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert "tocsin._specs.job_code" in modules
    assert [name for name in modules if name.startswith("tocsin._deploy")] == []


def test_a_node_starts_without_loading_the_client_or_the_worker():
    assert loaded_by("tocsin_node.__main__") & {"tocsin.client", "tocsin.worker"} == set()


def test_the_web_process_loads_neither_raft_nor_the_state_machine():
    unused = {"pysyncobj", "tocsin_node.core.machine"}
    assert loaded_by("tocsin_node.web.__main__") & unused == set()


def test_an_application_that_declares_jobs_loads_neither_the_client_nor_yaml(tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(APPLICATION)
    monkeypatch.chdir(tmp_path)
    unused = {"grpc", "yaml", "multiprocessing", "tocsin.client._async", "tocsin._deploy"}
    unused |= {"asyncio", "google.protobuf", "tocsin.types._runs", "tocsin._supervisor"}
    assert loaded_by("shop") & unused == set()


def test_a_worker_that_lacks_one_of_its_modules_fails_before_it_serves(tmp_path):
    (tmp_path / "shop.py").write_text(APPLICATION)
    program = (
        "import sys, shop, tocsin._lazy_imports as imports\n"
        "sys.modules['tocsin._supervisor.run'] = None\n"
        "imports.load_for_worker()"
    )
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "ModuleNotFoundError: import of tocsin._supervisor.run" in done.stderr


def test_a_type_has_its_public_module_however_it_is_first_loaded():
    program = (
        "import tocsin.types as types; from tocsin.types._runs import Run\n"
        "assert Run.__module__ == 'tocsin.types'\n"
        "print(*{getattr(types, name).__module__ for name in types.__all__})"
    )
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert [name for name in modules if name.startswith("tocsin.types.")] == []


def test_threads_can_send_their_first_triggers_at_once(node, tmp_path):
    (tmp_path / "shop.py").write_text(APPLICATION)
    tocsin(node, "job", "sync", "shop:worker", cwd=tmp_path)
    environment = os.environ | {"TOCSIN_ENDPOINTS": load(node.scratch.config).nodes[0].api_address}
    command = [sys.executable, "-c", FIRST_TRIGGERS]
    names = subprocess.check_output(command, cwd=tmp_path, env=environment, timeout=60)
    assert len(set(names.split())) == 8


def test_loading_for_a_worker_does_not_evaluate_djangos_settings():
    program = "import tocsin.django, tocsin._lazy_imports as imports; imports.load_for_worker()"
    subprocess.run([sys.executable, "-c", program], check=True)
