"""Which pieces of secrets and which environment variables are masked, and which are left alone."""

import random
import time
from pathlib import Path
from urllib.parse import quote, quote_plus

import pytest
from scripts import generate_secret_forms

from tests.support import url_passwords
from tocsin import Job, RetryPolicy
from tocsin._urls import without_passwords
from tocsin.testing import Cluster
from tocsin.worker._capture._environment import secret_values
from tocsin.worker._capture._secrets import LogMasker
from tocsin.workers.shell import create_shell_worker

KEY = "Zq8kT3vLp0Xw9RbN"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("│ a Zq8 │\n│ kT3vLp0Xw9RbN b │", "│ a *** │\n│ *** b │"),
        ("Zq8kT3vL, but Zq8kT3v", "***, but Zq8kT3v"),
        ("open\nsesame", "***\n***"),
        ("'opensesa'+2 and …ensesame", "'***'+2 and …***"),
        ("postgres is up in production", "postgres is up in production"),
    ],
)
def test_pieces_are_masked_and_ordinary_words_are_not(text, expected):
    assert LogMasker([KEY, "opensesame", "postgres://a:b@production/c"]).mask(text) == expected


def test_a_finished_line_is_not_held_back_and_its_continuation_is_masked():
    masker = LogMasker([KEY])
    lines = [b"a Z\n", b"Zq8kT3vLp0Xw9\n", b"RbN b\n"]
    assert list(map(masker.feed, lines)) == [b"a Z\n", b"***\n", b"*** b\n"]


def test_any_chunks_give_valid_text_without_the_secret():
    for seed in range(500):
        rng = random.Random(seed)
        secret = "".join(rng.choices("aB1éèĩ€", k=rng.randint(8, 20)))
        parts = [secret, secret[:7], secret[3:], "\n", "│", "é", "ĩ", "\x1b[0m"]
        text, size = "".join(rng.choices(parts, k=12)), rng.randint(1, 30)
        masker = LogMasker([secret])
        chunks = [masker.feed(text[at : at + size].encode()) for at in range(0, len(text), size)]
        assert secret not in "".join(each.decode() for each in [*chunks, masker.flush()]), seed


def test_variables_are_chosen_by_name(tmp_path):
    secret = ["PGPASSWORD", "AWS_SECRET_ACCESS_KEY", "github_token", "MYSQL_PWD", "STRIPE_KEY"]
    other = ["PWD", "OLDPWD", "SSH_AUTH_SOCK", "TOKEN_URL", "SORT_KEY", "MONKEY", "TOKENIZERS"]
    assert [name for name in secret + other if list(secret_values({name: "12345678"}))] == secret
    assert not list(secret_values({"PASSWORD": "1234567", "APP_CREDENTIALS": str(tmp_path)}))
    found = secret_values({"DATABASE_URL": "postgres://shop:open%20sesame@db/shop"})
    assert list(found) == ["open%20sesame", "open sesame"]
    assert list(secret_values({"DB": "host=db password=opensesame"})) == ["opensesame"]


async def test_variables_are_masked_in_a_commands_output_and_in_errors(monkeypatch):
    monkeypatch.setenv("PGPASSWORD", KEY)
    worker = create_shell_worker(pass_env=["PGPASSWORD"])
    worker.add_handler("raises", lambda ctx, command: {}[KEY])
    payload = Job.json(command="echo $PGPASSWORD $TOCSIN_IDEMPOTENCY_KEY; exit 1")
    async with Cluster.embedded(patience=60) as cluster:
        await cluster.serve(worker)
        for name, expected in [("shell", "*** default/shell/"), ("raises", "'***'")]:
            once = RetryPolicy(max_attempts=1)
            job = Job(name=name, handler=name, payload=payload, retry_policy=once)
            await cluster.client.apply_job(job)
            run = await cluster.client.trigger(name)
            await cluster.advance(1)
            (attempt,) = (await cluster.client.get_run(run.name)).attempts
            assert expected in attempt.error.message
            assert KEY not in str(attempt)


@pytest.mark.parametrize("encode", [quote, quote_plus, lambda text: quote(text, safe="")])
def test_a_secret_in_a_url_is_masked(encode):
    secret = "Zq8kT+3vL/p0 Xé9="
    masker = LogMasker([secret, "not UTF-8: \udcff"])
    assert masker.mask(f"401 for /v1?key={encode(secret)}&a=1") == "401 for /v1?key=***&a=1"


@pytest.mark.parametrize(("text", "expected"), url_passwords.EXPECTED.items())
def test_the_password_of_any_url_is_masked_in_chunks_of_any_size(text, expected):
    assert without_passwords(text) == expected
    data = text.encode()
    for size in range(1, len(data) + 1):
        masker = LogMasker(urls=True)
        chunks = [masker.feed(data[at : at + size]) for at in range(0, len(data), size)]
        assert b"".join([*chunks, masker.flush()]).decode() == expected, size


@pytest.mark.slow
@pytest.mark.parametrize("unit", url_passwords.HOSTILE_UNITS)
def test_masking_urls_takes_linear_time_and_holds_back_little(unit):
    text = "x://u:" + unit * (1_000_000 // len(unit))
    masker, began = LogMasker(urls=True), time.process_time()
    without_passwords(text)
    masker.feed(text.encode())
    assert time.process_time() - began < 10
    assert len(masker.flush()) <= 2 * 4096  # A mask can be longer than its password.


def test_the_javascript_worker_has_the_current_table():
    copy = Path(__file__).parents[2] / "client/javascript/src/secret-forms.json"
    assert copy.read_text() == generate_secret_forms.table() + "\n"


async def test_a_urls_password_reaches_no_run():
    url = "postgres://shop:{}@db/shop"

    def raises(ctx, command):
        raise OSError(url.format("hunter" + "2"))

    worker = create_shell_worker()
    worker.add_handler("raises", raises)
    payload = Job.json(command=f"printf {url.format('%s')} hunter2; exit 1")
    async with Cluster.embedded(patience=60) as cluster:
        await cluster.serve(worker)
        for name in "shell", "raises":
            await cluster.client.apply_job(name, handler=name, payload=payload, max_attempts=1)
            run = await cluster.client.trigger(name)
            await cluster.advance(1)
            (attempt,) = (await cluster.client.get_run(run.name)).attempts
            assert url.format("***") in attempt.error.message
            assert "hunter2" not in str(attempt)
