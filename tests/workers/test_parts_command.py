"""`parts_command`, with real shells and the programs that people list with."""

import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.async_waiting import until
from tests.support.listings import run_once
from tests.support.postgres import running_postgres
from tocsin.workers.shell import create_shell_worker

pytestmark = pytest.mark.slow


async def run(parts_command, *, secrets_dir=None, **keys):
    worker = create_shell_worker(secrets_dir=secrets_dir)
    keys.setdefault("command", 'printf %s "$TOCSIN_PART"')
    return await run_once(worker, parts_command=parts_command, **keys)


def billed(done):
    assert done.parent.state == "SUCCEEDED", done.listing.attempts
    return [run.result_json["output"] for run in done.parts.values()]


@pytest.mark.parametrize(
    "printed",
    [
        b"007\nAcme",
        b"\xef\xbb\xbf007\r\n\xef\xbb\xbfAcme\r\n",
        b"   007 \t\n Acme\xc2\xa0\n007\n\n \r\n",
        b"007\rAcme\r",
        b'["007", "Acme", "007"]',
        b'\xef\xbb\xbf\n[\r\n  "007",\r\n  "Acme"\r\n]\r\n',
    ],
)
async def test_line_ends_padding_and_stderr_do_not_matter(printed, tmp_path):
    (tmp_path / "ids").write_bytes(printed)
    done = await run('echo connecting >&2; cat "$FILE"', cwd=str(tmp_path), env={"FILE": "ids"})
    assert billed(done) == ["007", "Acme"]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be"])
@pytest.mark.parametrize("printed", ["007\r\nAcme\r\n", '["007", "Acme"]'])
async def test_output_in_utf_16_starts_nothing(printed, encoding, tmp_path):
    (tmp_path / "ids").write_text(printed, encoding)
    done = await run("cat ids", cwd=str(tmp_path))
    assert (done.error.kind, done.parts) == ("parts-invalid", {})
    assert "in UTF-8" in done.error.message


@pytest.mark.parametrize("command", ["true", "echo '[ ]'"])
async def test_no_output_is_an_empty_list(command):
    assert billed(await run(command, min_parts=0)) == []


@pytest.mark.parametrize("word", ["null", "NULL", "None", "undefined"])
async def test_a_word_for_a_missing_value_is_no_name(word):
    done = await run(f"echo a; echo {word}")
    assert done.error.kind == "parts-invalid"
    assert f"item 2 is {word}, which stands for a missing value" in done.error.message


@pytest.mark.parametrize(("printed", "number"), [(r"\na\n", 1), (r"a\n \r\nb\n", 2)])
async def test_a_blank_line_before_a_name_is_a_missing_value(printed, number):
    error = (await run(f"printf '{printed}'")).error
    assert error.kind == "parts-invalid"
    assert f"item {number} is blank, which stands for a missing value" in error.message


@pytest.mark.parametrize("keys", [{}, {"shell": "/bin/sh"}, {"shell": "/bin/bash -u"}])
@pytest.mark.parametrize(
    "command",
    [
        "for id in a $(cat missing); do echo $id; done",
        "echo a; while read id; do echo $id; done < <(cat missing)",
        "sort <(echo a) <(cat missing)",
        'echo "a$(cat missing)" | sort',
    ],
)
async def test_a_failure_inside_a_substitution_fails_the_listing(command, keys, tmp_path):
    done = await run(command, cwd=str(tmp_path), **keys)
    assert done.error.message.startswith("exit code 1: cat failed on line 1\ncat: missing")
    assert len(done.listing.attempts) == 2


@pytest.mark.parametrize(
    "command",
    [
        "echo a$(false || true)",
        "id=$(false) || id=a; echo $id",
        "if id=$(false); then echo b; else echo a; fi",
        "set +e; echo a$(false)",
    ],
)
async def test_a_listing_may_handle_a_failure_inside_a_substitution(command):
    assert billed(await run(command)) == ["a"]


async def test_similar_words_and_json_strings_are_names():
    assert billed(await run("echo none; echo Nonesuch")) == ["none", "Nonesuch"]
    assert billed(await run("""echo '["None", 12345678901234567890]'""")) == [
        "None",
        "12345678901234567890",
    ]


@pytest.mark.parametrize(
    ("printed", "message"),
    [
        ('["a", null]', "item 2 is None"),
        ('["a", 1.5]', "item 2 is a value of type float"),
        ('[{"id": "a"}]', "only the ID of each row"),
        ('["a b"]', "item 1, 'a b', is not a valid name"),
        ('["a", "b', "not one JSON array"),
        ('["a"]\n["b"]', "not one JSON array"),
        ("['a']", "not one JSON array"),
        ("[INFO] connecting\na", "not one JSON array"),
        ("[" * 100_000, "not one JSON array"),
        (f"[{'1' * 5_000}]", "not one JSON array"),
        ("[" + '"a",' * 1_100_000 + '"a"]', "more than 4 MiB"),
    ],
    ids=lambda text: text[:20],
)
async def test_anything_but_one_array_of_names_starts_nothing(printed, message, tmp_path):
    (tmp_path / "ids").write_text(printed)
    error = (await run("cat ids", cwd=str(tmp_path))).error
    assert error.kind == "parts-invalid"
    assert message in error.message


async def test_each_command_has_its_own_interpreter():
    script = f"#!{sys.executable}\nprint(6 * 7, end='')"
    assert billed(await run(script)) == ["42"]
    assert billed(await run("echo a", command=script)) == ["42"]


async def test_psql():
    with running_postgres() as server:
        psql = f"psql -X -h {server.folder} -U tocsin postgres"
        query = "-c 'SELECT generate_series(9, 10) AS id'"
        assert billed(await run(f"{psql} -At {query}")) == ["9", "10"]
        assert billed(await run(f"{psql} -t {query}")) == ["9", "10"]
        table = (await run(f"{psql} {query}")).error
        advised = re.search(r"psql (-.*) and jq", table.message)[1]
        assert billed(await run(f"{psql} {advised} -c 'SET timezone = UTC' {query}")) == ["9", "10"]
        halfway = (await run(f"{psql} -At {query} -c 'SELECT 1 / 0' | sort")).error
    assert table.message.startswith("item 2, '----'")
    assert halfway.kind == "exit-code-1"
    assert "division by zero" in halfway.message


@pytest.mark.skipif(not shutil.which("jq"), reason="jq is not installed")
async def test_jq():
    jq = """echo '[{"id": "a"}, {"id": 2}]' | jq"""
    assert billed(await run(f"{jq} -r '.[].id'")) == ["a", "2"]
    assert "jq -r" in (await run(f"{jq} '.[].id'")).error.message
    assert "item 1 is null" in (await run(f"{jq} -r '.[].ID'")).error.message


@pytest.mark.parametrize(
    "command",
    ["echo 'no connection'; exit 3", "(echo a; exit 3) | sort", "echo a\n(exit 3)\necho b"],
)
async def test_a_command_that_fails_halfway_starts_nothing_and_is_retried(command):
    done = await run(command)
    assert (done.error.kind, len(done.listing.attempts)) == ("exit-code-3", 2)


@pytest.mark.parametrize(
    ("program", "message"),
    [
        ("seq 1 inf", "item 10001, '10001', exceeds"),
        (f"yes {'a' * 100}", "more than 4 MiB"),
        ("cat /dev/zero", "item 1, "),
    ],
)
async def test_an_endless_command_is_killed(program, message, tmp_path):
    done = await run(f"echo $$ > pid; exec {program}", cwd=str(tmp_path))
    assert (done.error.kind, len(done.listing.attempts)) == ("parts-invalid", 1)
    assert message in done.error.message
    process = Path("/proc", (tmp_path / "pid").read_text().strip())
    await until(lambda: not process.exists(), "the command has ended")


@pytest.mark.parametrize(
    "command",
    ["echo $KEY", 'echo "[\\"$KEY\\"]"', 'echo "[$KEY]"', "echo key: $KEY", "echo $KEY; false"],
)
async def test_a_secret_is_neither_a_name_nor_in_an_error(command, tmp_path):
    (tmp_path / "default").mkdir()
    (tmp_path / "default/key").write_text("hunter2")
    done = await run(command, secrets_dir=tmp_path, secret_env={"KEY": "key"})
    assert done.error.kind in ("parts-invalid", "exit-code-1")
    assert "hunter2" not in repr(done)
