"""Times and keys that a person types for a timer, a backfill or a repair."""

import shlex
from contextlib import nullcontext
from datetime import UTC, datetime, time, timedelta
from zoneinfo import ZoneInfo

import pytest
from click.testing import CliRunner

from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.schedule import Cron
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


@pytest.mark.parametrize("command", ["backfill --again", "repair"])
@pytest.mark.parametrize(
    ("zone", "period", "is_noted"),
    [
        ("Europe/Berlin", "--from 2020-12-28", True),
        ("Europe/Berlin", "--from 2020-12-28T00:00Z --through 2020-12-31", True),
        ("Europe/Berlin", "--from 2020-12-28T00:00Z --to 2020-12-31", True),
        ("Europe/Berlin", "--from 2020-12-28T00:00Z --to 2020-12-31T12:00Z", False),
        ("Europe/Berlin", "--from '2020-12-28 UTC' --through '2020-12-31 Europe/Berlin'", False),
        ("UTC", "--from 2020-12-28 --through 2020-12-31", False),
    ],
)
def test_dates_in_utc_are_pointed_out_for_a_local_job(
    tocsin, client, *, command, zone, period, is_noted
):
    client.apply_job("shop/rollup", handler="h", schedule=Cron("0 0 1 * *", zone))
    result = tocsin(f"job {command} shop/rollup --dry-run {period}")
    note = "dates are in UTC, but shop/rollup is scheduled in Europe/Berlin"
    assert (note in result.stderr) == is_noted


def test_a_repair_of_a_namespace_points_out_its_first_local_job(tocsin, client):
    zones = {"a": "UTC", "b": "Europe/Berlin", "c": "Asia/Tokyo"}
    for name, zone in zones.items():
        client.apply_job(f"shop/{name}", handler="h", schedule=Cron("0 0 1 * *", zone))
    result = tocsin("job repair shop/ --dry-run --from 2020-12-28")
    assert result.stderr.count("dates are in UTC") == 1
    assert "shop/b is scheduled in Europe/Berlin" in result.stderr
