"""What a repair reports while a run hangs that does not count as stuck yet."""

import pytest

from tests.support.billing import BILL, CUSTOMERS, billing, run_of  # noqa: F401
from tocsin.cli.job import _repair_undone

# ruff: noqa: F811

pytestmark = pytest.mark.slow


async def fail_and_hang(billing, failing, hanging):
    billing.failing.add(failing)
    billing.hanging.add(hanging)
    billing.snooze_s = 1
    await billing.start(parts=hanging[1] and "listed")
    await billing.until(hanging[0], 1)
    billing.heal()


def interrupt(_):
    raise KeyboardInterrupt


@pytest.mark.parametrize("part", ["globex", None])
async def test_a_repair_names_the_run_that_it_waits_for(billing, monkeypatch, part):
    await fail_and_hang(billing, (1, part), (2, part))
    hint = f"if that run hangs, repair it with --run {run_of(2)}"
    with monkeypatch.context() as patch:
        patch.setattr(_repair_undone, "time", type("Time", (), {"sleep": interrupt}))
        for _ in range(2):
            assert billing.tocsin(f"job repair {BILL} --yes", code=130).count(hint) == 1
    assert hint in billing.tocsin(f"job repair {BILL} --dry-run")
    await billing.repair(f"{BILL} --run {run_of(2)}")
    billing.assert_charged_once([1, 2], customers=CUSTOMERS if part else [None])


async def test_a_restart_says_that_it_has_not_retried_a_failed_part(billing):
    await fail_and_hang(billing, (1, "acme"), (1, "globex"))
    started = await billing.client.repair_undone(BILL, run=run_of(1))
    await billing.cluster.advance(20)
    billing.assert_charged_once([1], but=[(1, "acme")])
    with pytest.MonkeyPatch.context() as patch:
        # The command sees the repair end, which needs the virtual clock to advance.
        client = type(billing.cluster.sync_client())
        survey, plans = client.repair_undone, [started, started]
        patch.setattr(
            client, "repair_undone", lambda *a, **k: plans.pop() if plans else survey(*a, **k)
        )
        output = billing.tocsin(f"job repair {BILL} --run {run_of(1)} --yes", code=10)
    assert "did not retry acme; repeat it to do so" in output
    assert "fix the cause" not in output
    await billing.repair(f"{BILL} --run {run_of(1)}")
    billing.assert_charged_once([1])
