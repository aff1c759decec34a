"""A refusal or a warning that quotes a line leaves out its passwords."""

import pytest

from tests.crontab.test_lines import plan


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("@reboot mysql -phunter2 shop", {}),
        ("@reboot sync --password='hunter2 too'", {}),
        ("PATH=/opt/bin\n@reboot API_TOKEN='hunter2' sync", {}),
        ("0 2 * * * mysqldump -phunter2 shop > shop-$(date +%F).sql", {}),
        ("0 2 * * PGPASSWORD=hunter2 pg_dump shop", {}),
        ("0 2 * * * PGPASSWORD=hunter2 pg_dump shop", {"system": True}),
    ],
)
def test_a_problem_has_no_password(line, options):
    found = plan(line + "\n", **options)
    problems = str([*found.refused, *found.warnings])
    assert "***" in problems
    assert "hunter2" not in problems


def test_advice_with_a_masked_password_says_so():
    (problem,) = plan("@reboot mysql -phunter2 shop\n").refused
    assert problem.fix == (
        "add to your worker's options, with the line's own text in place of ***: "
        "tocsin worker shell --on-start 'mysql -p*** shop'"
    )
