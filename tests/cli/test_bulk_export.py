"""An export of many similar jobs gives each the document that it would get alone."""

from dataclasses import replace
from datetime import timedelta
from unittest import mock

import pytest

from tocsin import Cron, Every, Job, Notify, Param
from tocsin._specs import job_export
from tocsin._specs.job_export import Exporter
from tocsin._specs.job_words import document_of, dumped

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
    {"jitter": timedelta(minutes=1)},
    {"each_host": {"zone": "a"}},
    {"notify": Notify(labels={"team": "a"})},
    {"params": (Param("customer", default="b"),)},
    {"handler": "shell", "payload": b'{"command": "true"}'},
]


@pytest.mark.parametrize("defaults", [DEFAULTS, None])
def test_a_job_has_the_same_document_after_a_similar_one(defaults):
    exporter = Exporter(lambda job: defaults)
    exporter.document(FIRST)
    for number, change in enumerate(CHANGES * 2):
        job = replace(FIRST, name=f"shop/job-{number}", **change)
        try:
            expected = dumped(document_of(job, defaults))
        except ValueError:
            with pytest.raises(ValueError, match=f"job {job.name} cannot be written"):
                exporter.document(job)
        else:
            assert dumped(exporter.document(job)) == expected, change


def test_similar_jobs_ask_for_defaults_and_are_read_back_once(monkeypatch):
    convert, defaults_for = mock.Mock(wraps=document_of), mock.Mock(return_value=DEFAULTS)
    monkeypatch.setattr(job_export, "document_of", convert)
    exporter = Exporter(defaults_for)
    for number in range(5):
        own = {"payload": Job.json(customer=number), "labels": {"tier": f"t{number}"}}
        exporter.document(replace(FIRST, schedules=(Cron(f"{number} 8 * * *"),), **own))
    assert (convert.call_count, defaults_for.call_count) == (1, 1)
