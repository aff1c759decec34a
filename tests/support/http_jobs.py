"""Runs single attempts of the HTTP worker against loopback servers."""

import ipaddress
import json
from typing import Any

import pytest

from tocsin import AttemptFailed, Context
from tocsin.testing import run_handler
from tocsin.workers import http as worker
from tocsin.workers._addresses import AddressPolicy
from tocsin.workers.http_payload import HttpPayload

WITHIN = 30.0
LOCAL = AddressPolicy(networks=(ipaddress.ip_network("127.0.0.0/8"),))
RUN = "a/ping/20270101T000000Z"


@pytest.fixture
def run_log(monkeypatch) -> list[str]:
    """What single attempts write to their run's log."""
    lines = []
    monkeypatch.setattr("tocsin.context.Control.log", lambda _, line: lines.append(line.decode()))
    return lines


def call(
    payload: dict[str, Any],
    *,
    policy: AddressPolicy = LOCAL,
    tls: Any = None,
    proxy=None,
    secrets=None,
    **context: Any,
) -> Any:
    """What one attempt of a job with this payload gives."""

    def handle(ctx: Context) -> dict[str, Any]:
        request = HttpPayload.from_json_bytes(json.dumps(payload).encode())
        return worker.run_http(ctx, request, policy=policy, tls=tls, proxy=proxy, secrets=secrets)

    return run_handler(handle, run=RUN, **context).result


def failure(payload: dict[str, Any], **options: Any) -> AttemptFailed:
    with pytest.raises(AttemptFailed) as caught:
        call(payload, **options)
    return caught.value
