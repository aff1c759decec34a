"""Times and keys that a person types for a timer, a backfill or a repair."""

import shlex
from contextlib import nullcontext
from datetime import UTC, datetime, time, timedelta
from zoneinfo import ZoneInfo

import pytest
from click.testing import CliRunner

from tocsin._specs.relative_times import parse_time
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster

BERLIN = ZoneInfo("Europe/Berlin")
SETTERS = ("job trigger shop/remind --key k", "run reschedule shop/remind --key k")


@pytest.fixture
def client():
    now = datetime.now(UTC)  # The command line reads `tomorrow` from the machine's clock.
    with Cluster.embedded(nodes=1, now=now) as cluster, cluster.sync_client() as client:
        client.apply_job("shop/remind", handler="h")
        client.trigger("shop/remind", key="k", delay="1h")
        yield client


@pytest.fixture
def tocsin(client):
    def invoke(line):
        settings = Settings(open_client=lambda _: nullcontext(client))
        result = CliRunner().invoke(cli, shlex.split(line), obj=settings)
        assert result.exit_code == 0, result.output
        return result

    return invoke


@pytest.mark.parametrize("command", SETTERS)
def test_a_timer_takes_a_time_of_day(tocsin, client, command):
    before = datetime.now(BERLIN).date()
    result = tocsin(f"{command} --at 'tomorrow 09:00 Europe/Berlin'")
    days = before, datetime.now(BERLIN).date()  # They differ if midnight has passed.
    due = client.get_by_key("shop/remind", "k").due_time.astimezone(BERLIN)
    assert due.time() == time(9)
    assert due.date() - timedelta(days=1) in days
    assert "has passed" not in result.stderr


@pytest.mark.parametrize("command", SETTERS)
def test_a_timer_takes_a_time_from_now(tocsin, client, command):
    before = client.get_by_key("shop/remind", "k").due_time
    tocsin(f"{command} --at +3h")
    moved = client.get_by_key("shop/remind", "k").due_time - before
    assert round(moved / timedelta(hours=1)) == 2


def test_a_request_with_a_time_from_now_can_be_repeated(tocsin):
    line = "job trigger shop/remind --at +3h --request-id once"
    first, second = tocsin(line), tocsin(line)
    assert second.stdout == first.stdout
    assert "this repeats request once" in second.stderr


@pytest.mark.parametrize("command", SETTERS)
def test_a_time_that_has_passed_gets_a_warning(tocsin, command):
    result = tocsin(f"{command} --at '2020-01-04 09:00Z'")
    assert "warning: 2020-01-04 09:00:00Z has passed, so the run is due now" in result.stderr


@pytest.mark.parametrize("options", ["--at now", "--at 2020-01-04T09:00Z --keep-existing"])
def test_no_warning_unless_a_past_time_was_used(tocsin, options):
    assert "has passed" not in tocsin(f"{SETTERS[0]} {options}").stderr


def test_cancelling_a_mistyped_key_says_that_nothing_was_found(tocsin):
    mistyped = tocsin("run cancel shop/remind --key K")
    assert mistyped.stdout == "cancel requested for 0 runs\n"
    assert "shop/remind has no unfinished run with this key" in mistyped.stderr
    assert tocsin("run cancel shop/remind --key k").stderr == ""


@pytest.mark.parametrize(
    ("text", "day"),
    [("today 24:00", 2), ("tomorrow 24:00", 3), ("Tomorrow at 24:00:00 UTC", 3), ("24:00", 2)],
)
def test_hour_24_is_the_end_of_its_day(text, day):
    noon = datetime(2027, 3, 1, 12, tzinfo=UTC)
    assert parse_time(text).resolve("UTC", noon) == datetime(2027, 3, day, tzinfo=UTC)
