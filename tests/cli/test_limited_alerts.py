"""An alert that waits for a limit that other alerts have used up is reported."""

import asyncio

import pytest

from tests.cli.test_repair import tocsin  # noqa: F401
from tocsin import Job, Notify, Worker

# ruff: noqa: F811


@pytest.mark.slow
def test_doctor_names_the_limit_that_holds_back_an_alert(tocsin):
    tocsin.job("report", 1)
    sender = Worker(queues=["chat"])
    sender.add_handler("send", lambda ctx: None)
    asyncio.run(tocsin.cluster.serve(sender))
    for name in "ops", "dev":
        tocsin.client.apply_job(Job(name=name, handler="send", queue="chat", notify=Notify()))
    assert tocsin("queue set chat --rate 1/24h").exit_code == 0
    assert "notifications are waiting" not in tocsin("doctor --team").stdout
    tocsin.advance("1h")
    assert "notifications are waiting: queue chat" in tocsin("doctor --team").stdout
