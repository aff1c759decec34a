"""Errors fit in gRPC's 8 KiB of metadata. Larger ones reach the caller as RESOURCE_EXHAUSTED."""

import base64
from urllib.parse import quote

import pytest

from tests.support.api import create, refusal
from tocsin_node.admission import RequestError, Violation
from tocsin_node.service import status


@pytest.mark.slow
@pytest.mark.parametrize("letter", ["ж", "😀", "%"])
async def test_long_errors_reach_the_caller(three, letter):
    labels = {f"{number:02}{letter * 60}": letter * 81 for number in range(16)}
    for stubs in [*three.stubs.values()] * 5:
        refused = await refusal(create(stubs, labels=labels))
        assert refused.reason == "FIELD_INVALID"
        assert refused.fields[0] == f"job.labels[00{letter * 60}]"


async def test_sixteen_ordinary_violations_are_all_reported(one):
    refused = await refusal(create(one, labels={f"key{n}": "x" * 81 for n in range(16)}))
    assert len(refused.fields) == 16


def test_long_errors_of_every_reason_fit():
    text = "😀" * 3_000
    for reason in status.ANSWERS:
        error = RequestError(reason, text, (Violation(text, text),) * 16, {"job": text})
        sent = status.to_status(error)
        size = len(quote(sent.message)) + len(base64.b64encode(sent.SerializeToString()))
        assert size < 7_500, reason
