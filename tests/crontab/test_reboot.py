"""The worker options that the import suggests for `@reboot` do what cron would."""

import shlex
import subprocess

import pytest

from tests.crontab.test_lines import plan


def suggested(text, **options):
    (problem,) = plan(text + "\n", **options).refused
    return shlex.split(problem.fix.partition("tocsin worker shell ")[2])


@pytest.mark.parametrize(
    ("text", "output"),
    [
        ("""@reboot echo "it's" '$HOME' `echo 5`\\% # note""", "it's $HOME 5%\n"),
        ("@reboot -n true; cat%it's%$two \\n", "it's\n$two \\n\n"),
        ("HOME=/usr\nPATH=/a b:/bin\n@reboot pwd; echo $PATH", "/usr\n/a b:/bin\n"),
    ],
)
def test_the_command_keeps_its_meaning(text, output):
    option, command = suggested(text)
    assert option == "--on-start"
    assert subprocess.check_output(["/bin/sh", "-c", command], text=True) == output


def test_the_user_is_kept_and_values_of_variables_are_not_printed():
    found = suggested("PASSWORD=hidden\n@reboot bob up", system=True)
    assert " ".join(found) == "--pass-env PASSWORD --allow-user bob --on-start-as bob up"
