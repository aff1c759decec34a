"""Secret lookup and masking."""

import os
import random

import pytest

from tocsin import AttemptFailed
from tocsin.workers.secrets import Masker, Secrets


@pytest.fixture
def file(tmp_path):
    (tmp_path / "a").mkdir()
    return tmp_path / "a" / "key"


def failure(secrets, namespace="a", name="key"):
    with pytest.raises(AttemptFailed) as caught:
        secrets.get(namespace, name)
    assert caught.value.retryable
    return caught.value.kind


def test_each_lookup_reads_the_file(tmp_path, file):
    secrets = Secrets(tmp_path)
    assert failure(secrets) == "secret-missing"
    for data, value in [(b"one\n", "one"), (b"\xef\xbb\xbftwo \r\n", "two "), (b"a\nb", "a\nb")]:
        file.write_bytes(data)
        assert secrets.get("a", "key") == value


def test_secrets_are_confined_to_their_namespace(tmp_path, file):
    file.write_text("value")
    (tmp_path / "b").mkdir()
    secrets = Secrets(tmp_path, {"a/fixed": "one", "shared": "two"})
    assert (secrets.get("a", "fixed"), secrets.get("b", "shared")) == ("one", "two")
    assert failure(secrets, "b", "key") == failure(secrets, "b", "fixed") == "secret-missing"
    for name in ("../a/key", str(file), "a/fixed", "..", ""):
        assert failure(secrets, "b", name) == "secret-invalid"


@pytest.mark.parametrize("data", [b"", b" \n", b"\xff", b"a\0b", b"x" * 70_000], ids=len)
def test_unusable_contents_are_rejected(tmp_path, file, data):
    file.write_bytes(data)
    assert failure(Secrets(tmp_path)) == "secret-invalid"


def test_a_fifo_does_not_block_the_worker(tmp_path, file):
    os.mkfifo(file)
    assert failure(Secrets(tmp_path)) == "secret-invalid"


def test_overlapping_and_multiline_values_are_masked():
    masker = Masker(["abcd", "cdef", "{\nfirst line\nsecond line\n}"])
    assert masker.mask("<abcdef> {second line}") == "<***> {***}"


def test_only_a_possible_secret_is_held_back():
    masker = Masker(["hunter2"])
    assert [masker.feed(chunk) for chunk in (b"a hun", b"ter2 b", b" hu")] == [
        b"a ",
        b"*** b",
        b" ",
    ]
    assert masker.flush() == b"hu"


def test_chunk_boundaries_do_not_change_the_output():
    for seed in range(1000):
        rng = random.Random(seed)
        texts = ["".join(rng.choices("abé", k=rng.randint(1, 5))) for _ in range(12)]
        masker = Masker(texts[:3])
        output = b"".join(masker.feed(text.encode()) for text in texts) + masker.flush()
        assert output.decode() == masker.mask("".join(texts)), seed
        assert not any(value.encode() in output for value in texts[:3]), seed
