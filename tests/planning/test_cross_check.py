"""The audit's comparison with croniter."""

import asyncio
import itertools

import pytest
from click.testing import CliRunner

from tocsin import Cron
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster
from tocsin_node.planning import cross_check
from tocsin_node.planning.audit import Audit
from tocsin_node.schedule import BadSchedule, parse_cron, wall


def audit_after_a_month(expr):
    with Cluster.embedded() as cluster, cluster.sync_client() as client:
        client.apply_job("a", handler="h", schedule=Cron(expr, "Europe/Berlin"))
        asyncio.run(cluster.advance("32d"))
        settings = Settings(open_client=lambda _: cluster.sync_client())
        return CliRunner().invoke(cli, ["job", "audit"], obj=settings)


def test_a_bug_in_the_matcher_fails_the_audit(monkeypatch):
    done = audit_after_a_month("41 7 * * TUE#2")
    assert (done.exit_code, done.stderr) == (0, "")
    correct = wall._ordinal_days
    monkeypatch.setattr(wall, "_ordinal_days", lambda *arguments: correct(*arguments) << 1)
    done = audit_after_a_month("43 7 * * TUE#2")  # unique, because results are cached
    assert done.exit_code == 4
    assert "MATCHER" in done.stdout


def test_what_is_not_cross_checked_is_reported_and_passes(monkeypatch):
    monkeypatch.setattr(cross_check, "STEPS_MAX", 2)
    for expr in ("0 9 LW * *", "@weekly"):
        done = audit_after_a_month(expr)
        assert done.exit_code == 0
        assert f"not cross-checked: {expr}" in done.stderr


@pytest.mark.slow
def test_dialect_differences_are_not_faults():
    days = ("*", "1-31", "*/2", "31", "30,L", "1-30,L", "29", "L", "1W", "28W", "31W", "5-5")
    weekdays = ("*", "*/2", "1-1", "0-6", "7", "5L", "0#5", "1#1,5L", "1#1,1L")
    found, compared = Audit(0, 0), 0
    for fields in itertools.product(days, ("*", "2", "2,4"), weekdays):
        try:
            cron = parse_cron("7 30 2 " + " ".join(fields))
        except BadSchedule:
            continue
        window = cross_check.Window(cron, 1_800_000_000, 1_840_000_000, 0, 0)
        compared += cross_check.cross_check([window], found)
    assert [fault.message for fault in found.faults] == []
    assert compared > 10_000
