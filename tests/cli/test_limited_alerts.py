"""An alert that waits behind a limit of its queue is reported."""

import pytest

from tests.cli.test_repair import tocsin  # noqa: F401
from tocsin import Job, Notify

# ruff: noqa: F811


@pytest.mark.slow
def test_doctor_names_the_limit_that_holds_back_an_alert(tocsin):
    tocsin.job("report", 1)
    payload = Job.json(broken=[])
    tocsin.client.apply_job(Job(name="ops", handler="step", payload=payload, notify=Notify()))
    assert tocsin("queue set default --rate 1/24h").exit_code == 0
    assert "notifications are waiting" not in tocsin("doctor --team").stdout
    tocsin.advance("1h")
    assert "notifications are waiting: queue default" in tocsin("doctor --team").stdout
