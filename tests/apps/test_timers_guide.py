"""The guides' booking service and schedules for customers, on virtual time."""

import asyncio
from datetime import timedelta
from types import SimpleNamespace

import pytest

from tests.docs.pages import block
from tocsin.testing import Cluster

HOUR = timedelta(hours=1)


@pytest.fixture
def app(request):
    page, module = getattr(request, "param", ("timers", "bookings"))
    lines = []
    names = {"__name__": module, "print": lines.append}
    exec(block(f"guide/{page}.md", f"# {module}.py"), names)  # noqa: S102
    with Cluster.embedded(now="2027-03-01T00:00:00Z") as cluster, cluster.sync_client() as client:

        def printed_within(duration):
            lines.clear()
            asyncio.run(cluster.advance(duration))
            return lines

        asyncio.run(cluster.serve(names["worker"]))
        names["worker"].sync()
        yield SimpleNamespace(
            **names, printed_within=printed_within, start=cluster.now, client=client
        )


def test_only_the_last_setting_of_each_booking_is_sent(app):
    for booking in 1, 2, 3:
        assert not app.book(booking, app.start + 3 * HOUR).replaced
    assert app.book(1, app.start + 5 * HOUR).replaced
    assert app.remind.cancel(["booking-2", "booking-3"]) == 2
    assert not app.book(3, app.start + 3 * HOUR).replaced
    assert app.printed_within("2h") == ["booking 3 starts at 03:00"]
    assert app.printed_within("2h") == ["booking 1 starts at 05:00"]
    states = [app.remind.get(f"booking-{number}").state for number in (1, 2, 3)]
    assert states == ["SUCCEEDED", "CANCELLED", "SUCCEEDED"]


def test_each_burst_of_changes_is_indexed_once(app):
    for _ in range(2):
        for _ in range(3):
            app.venue_changed(1)
            assert app.printed_within("4m") == []
        assert app.printed_within("2m") == ["indexing venue 1"]


@pytest.mark.parametrize("app", [("applications", "mail")], indirect=True)
def test_each_customer_has_a_schedule(app):
    app.subscribe(app.client, 1, "cus_Nf3X", "Europe/Berlin")
    app.subscribe(app.client, 2, "cus_Ab7Q", "America/New_York")
    assert app.client.get_job("news-1").retry_policy.max_attempts == 9
    assert app.printed_within("8h") == ["sending the news to cus_Nf3X"]
    assert app.printed_within("6h") == ["sending the news to cus_Ab7Q"]
