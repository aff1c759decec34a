"""A command gets the warning about psql exactly if psql hides the error of a statement."""

import os
import subprocess

import pytest

from tests.support.postgres import running_postgres
from tocsin.workers.shell_mistakes import hides_sql_errors, prints_set_tag

HIDDEN = [
    "psql -XqAt -f bad.sql",
    "psql -XqAtf bad.sql",
    "psql --single-transaction --file=bad.sql postgres",
    "psql -X < bad.sql",
    "psql -X 2>&1 <<'SQL'\nSELECT nothing;\nSQL",
    "psql -X <<< 'SELECT nothing'",
    "cat bad.sql | psql -X",
    "cat bad.sql |\n  psql -X -dpostgres -Utocsin",
    "cat bad.sql | PGAPPNAME=close timeout 60 /usr/bin/psql",
    'ids=$(psql -d "$(echo postgres)" \\\n  -f bad.sql)',
    "psql -c 'SELECT nothing' -c 'SELECT 1'",
    "psql -c 'SELECT 1' -f bad.sql",
    "psql -v ON_ERROR_STOP=1 -f /dev/null && psql -f bad.sql",
    "sh -c 'psql -f bad.sql'",
]
REPORTED = [
    "psql -XqAt -c 'SELECT nothing'",
    'psql -XqAtc "SELECT nothing WHERE 1 < 2 -- -f"',
    "psql --command='SELECT nothing' | sort -f",
    "echo 1 | psql -c 'COPY nothing FROM STDIN'",
    "psql -c 'COPY nothing FROM STDIN' < bad.sql",
    "psql -v ON_ERROR_STOP=1 -f bad.sql",
    "psql --set 'ON_ERROR_STOP=on' < bad.sql",
    "psql <<'SQL'\n\\set ON_ERROR_STOP on\nSELECT nothing;\nSQL",
    'STOP="-v ON_ERROR_STOP=1"; psql $STOP -f /dev/null; psql $STOP -f bad.sql',
]


@pytest.mark.quick
@pytest.mark.parametrize("command", HIDDEN + REPORTED)
def test_only_a_script_without_the_variable_gets_the_warning(command):
    assert hides_sql_errors({"command": command}) == (command in HIDDEN)


@pytest.mark.quick
@pytest.mark.parametrize(
    "members",
    [
        {"command": "ps ax | grep psql"},
        {"command": "echo 'psql -f a.sql' # psql -f b.sql"},
        {"command": "false || psql -l"},
        {"command": "./psql-report -f a.sql"},
        {"command": "psql $STOP -f a.sql", "env": {"STOP": "-v ON_ERROR_STOP=1"}},
        {"command": "#!/usr/bin/python3\npsql = 1\npsql < 2", "shebang": True},
    ],
)
def test_other_commands_get_none(members):
    assert not hides_sql_errors(members)


@pytest.mark.slow
def test_the_real_psql_agrees(tmp_path):
    (tmp_path / "bad.sql").write_text("SELECT nothing;\n")
    with running_postgres() as server:
        login = {"PGHOST": str(server.folder), "PGUSER": "tocsin", "PGDATABASE": "postgres"}
        for command in HIDDEN + REPORTED:
            done = subprocess.run(
                ["/bin/bash", "-eo", "pipefail", "-c", command],
                cwd=tmp_path,
                env=os.environ | login,
                capture_output=True,
                text=True,
                check=False,
            )
            assert "ERROR" in done.stdout + done.stderr, command
            assert (done.returncode == 0) == (command in HIDDEN), command


TAGGED = [
    "psql -XAt -c 'SET search_path = app; SELECT 1'",
    'psql -XAt -c "set statement_timeout to 5000" -c "SELECT 1 -- -q"',
    "psql -XAt <<'SQL'\nSET TIME ZONE 'UTC';\nSELECT 1;\nSQL",
    "echo 'SELECT 1; SET ROLE tocsin' | psql -XAt",
]
UNTAGGED = [
    "psql -XqAt -c 'SET search_path = app; SELECT 1'",
    "psql -XAt --quiet -c 'SET search_path = app; SELECT 1'",
    "psql -XAt -v QUIET=1 -c 'SET search_path = app; SELECT 1'",
    "set -e\nset pipefail\npsql -XAt --set A=1 -c 'SELECT 1 OFFSET 0'",
    "psql -XAt <<'SQL'\n\\set A 1\nSELECT 1;\nSQL",
    "psql -XAt -c 'SELECT 1 /* UPDATE t\nSET a = 1 */'",
]


@pytest.mark.quick
@pytest.mark.parametrize("command", TAGGED + UNTAGGED)
def test_a_set_statement_without_quiet_gets_a_warning(command):
    assert prints_set_tag({"command": command}) == (command in TAGGED)


@pytest.mark.slow
def test_the_real_psql_prints_the_tag():
    with running_postgres() as server:
        login = {"PGHOST": str(server.folder), "PGUSER": "tocsin", "PGDATABASE": "postgres"}
        for command in TAGGED + UNTAGGED:
            output = subprocess.check_output(
                ["/bin/bash", "-c", command], env=os.environ | login, text=True, timeout=60
            )
            assert ("SET" in output.split()) == (command in TAGGED), command
