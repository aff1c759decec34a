import subprocess
import sys

import pytest


@pytest.mark.slow
def test_a_node_starts_without_loading_the_client_or_the_worker():
    program = "import sys, tocsin_node.__main__; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert {"tocsin.client", "tocsin.worker"}.intersection(loaded) == set()
