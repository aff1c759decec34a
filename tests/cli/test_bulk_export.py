"""An export proves each document without writing its text, and gets the same result."""

import random
from dataclasses import replace
from datetime import timedelta
from unittest import mock

import pytest

from tests.support.seeds import chosen_seed
from tests.test_simple_yaml import value as random_value
from tocsin import Cron, Every, Job, Notify, Param
from tocsin._specs import job_words
from tocsin._specs.job_documents import read_documents
from tocsin._specs.job_words import document_of, dumped
from tocsin._specs.read_back import read_back
from tocsin.cli.job import export
from tocsin.workers.http_payload import HttpPayload
from tocsin.workers.shell_payload import ShellPayload

FIRST = Job(
    name="shop/first",
    handler="news",
    payload=b'{"customer": "a"}',
    schedules=(Cron("0 8 * * *"),),
    labels={"tier": "free"},
    priority=5,
)
DEFAULTS = Job(name="shop/defaults", handler="news", labels={"tier": "usual"}, priority=5)
VALUES = ["", "null", "1.10", "no", "a\nb", "\x85", "é: #", "{{var.X}}", "word " * 40]
VALUES += [None, True, 7, 10**30, 1e16, -0.0, [], {}, [[1], {"a": None}], {"<<": {"a": 1}}, {"": 1}]
PAYLOADS = [b'{"customer":"b"}', b'{"customer": NaN}', b'{"customer": 1, "customer": 2}', b"[]"]
PAYLOADS += [b"", b"{}", b"\xff", b'{"customer": ' + b"[" * 150 + b"]" * 150 + b"}"]
PAYLOADS += [rb'{"customer": "\ud800"}']
CHANGES = [
    *({"payload": Job.json(customer=value)} for value in VALUES),
    *({"payload": payload} for payload in PAYLOADS),
    *({"labels": labels} for labels in ({}, {"tier": ""}, {"tier": "usual"}, {"team": "1"})),
    {"schedules": ()},
    {"schedules": (Every("1h"), Cron("5 4 * * *", "Asia/Tokyo"))},
    {"priority": 6},
    {"after": ("shop/first",)},
    {"description": "two\nlines "},
    {"handler": "shell", "payload": ShellPayload("a\n\tb").to_json_bytes()},
    {"handler": "shell", "payload": ShellPayload("a").to_json_bytes(), "content_type": "text/x"},
    {"handler": "http", "payload": HttpPayload(url="http://a/").to_json_bytes()},
    {"jitter": timedelta(minutes=1)},
    {"each_host": {"zone": "a"}},
    {"notify": Notify(labels={"team": "a"})},
    {"params": (Param("customer", default="b"),)},
    {"handler": "shell", "payload": b'{"command": "true"}'},
]


def through_text(document, dump):
    (read,) = read_documents({"export": dump(document)})
    return read.job


def outcome(job, defaults):
    try:
        return dumped(document_of(job, defaults))
    except ValueError as error:
        return f"refused: {error}"


@pytest.mark.parametrize("defaults", [DEFAULTS, None])
def test_a_job_has_the_document_that_its_text_proves(monkeypatch, defaults):
    jobs = [replace(FIRST, **change) for change in CHANGES]
    found = [outcome(job, defaults) for job in jobs]
    monkeypatch.setattr(job_words, "read_back", through_text)
    assert found == [outcome(job, defaults) for job in jobs]
    assert any(each.startswith("refused: job shop/first cannot be written") for each in found)


def test_random_arguments_are_read_as_from_their_text():
    rng = random.Random(chosen_seed())
    for _ in range(200):
        document = {"job": "a", "handler": "h", "args": {"value": random_value(rng, 3)}}
        assert read_back(document, dumped) == through_text(document, dumped), document


def test_ordinary_jobs_of_every_kind_are_read_back_without_their_text(monkeypatch):
    monkeypatch.setattr(job_words, "dumped", mock.Mock(side_effect=AssertionError))
    script = ShellPayload("cd /srv\n./dump 'all' > out", env={"SHARD": "1"}).to_json_bytes()
    request = HttpPayload(url="https://shop.example/?a=1").to_json_bytes()
    assert "args" in document_of(FIRST)
    assert "command" in document_of(replace(FIRST, handler="shell", payload=script))
    assert "http" in document_of(replace(FIRST, handler="http", payload=request))


def test_jobs_of_one_handler_and_queue_ask_for_the_defaults_once():
    client = mock.Mock(**{"apply_job.return_value.job": DEFAULTS})
    jobs = [replace(FIRST, name=f"shop/job-{number}", priority=number) for number in (4, 5, 6)]
    documents = list(export._documents(client, jobs, full=False))
    assert [document.get("priority") for document in documents] == [4, None, 6]
    assert client.apply_job.call_count == 1
