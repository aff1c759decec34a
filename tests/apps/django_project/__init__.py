"""A Django project for tests to copy. Django's state is global, so it runs in its own processes."""

import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest


class Site:
    def __init__(self, folder):
        ignored = shutil.ignore_patterns("__pycache__")
        self.folder = shutil.copytree(Path(__file__).parent, folder / "site", ignore=ignored)
        (self.folder / "__init__.py").unlink()
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(("TOCSIN", "PYTEST"))}
        self.environment = inherited | {"DJANGO_SETTINGS_MODULE": "settings", "HOME": str(folder)}

    def write(self, path, text, mode="w"):
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        with (self.folder / path).open(mode) as file:
            file.write(textwrap.dedent(text))

    def set(self, text):
        self.write("settings.py", f"{text}\n", "a")
        shutil.rmtree(self.folder / "__pycache__", ignore_errors=True)

    def python(self, *arguments, code=0):
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def manage(self, *arguments, code=0):
        return self.python("-m", "django", *arguments, code=code)

    def run(self, program):
        return self.python("-c", "import django; django.setup()\n" + textwrap.dedent(program))


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)
