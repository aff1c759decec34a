"""What a repair reports while a run hangs that does not count as stuck yet."""

import pytest

from tests.support.billing import BILL, CUSTOMERS, billing, run_of  # noqa: F401
from tocsin.cli.job import _repair_undone
from tocsin_node.core import schemas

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


async def test_a_restart_says_that_it_has_not_retried_a_failed_part(billing, monkeypatch):
    # As during an upgrade, a failed part cannot be retried before its run has ended.
    monkeypatch.setattr(schemas, "RETRIES_PARTS_EARLY", 99)
    await fail_and_hang(billing, (1, "acme"), (1, "globex"))
    started = await billing.client.repair_undone(BILL, run=f"{run_of(1)}@globex")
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


async def repair_beside_a_hang(billing):
    """Globex fails and is repaired, while the first attempt of initech still hangs."""
    await fail_and_hang(billing, (1, "globex"), (1, "initech"))
    await billing.repair(f"{BILL} --run {run_of(1)}")
    billing.assert_charged_once([1], but=[(1, "initech")])


async def test_a_repaired_part_leaves_the_list_while_its_sibling_hangs(billing):
    await repair_beside_a_hang(billing)
    (row,) = await billing.client.list_undone("pay/")
    assert (row.parts, row.part_count) == (("initech",), 1)
    assert "globex" not in billing.tocsin("job list pay/ --undone")


async def test_unfinished_parts_are_not_counted_as_failures(billing):
    billing.customers.append("umbrella")
    billing.hanging.add((1, "umbrella"))
    await fail_and_hang(billing, (1, "globex"), (1, "initech"))
    await billing.repair(f"{BILL} --run {run_of(1)}")
    (row,) = await billing.client.list_undone("pay/", group_above=1)
    assert not row.by_cause


@pytest.mark.parametrize(("option", "code"), [("", 3), (f"--run {run_of(1)}", 0)])
async def test_a_repaired_part_cannot_be_dismissed_while_its_sibling_hangs(billing, option, code):
    await repair_beside_a_hang(billing)
    line = f"job dismiss {BILL} --part globex --yes {option}"
    assert "plan:" not in billing.tocsin(line, code)
    assert not (await billing.client.get_run(run_of(1))).dismissals


async def test_a_repair_names_the_part_that_it_waits_for(billing):
    await repair_beside_a_hang(billing)
    part = f"{run_of(1)}@initech"
    assert f"repair it with --run {part}" in billing.tocsin(f"job repair {BILL} --dry-run")
    await billing.repair(f"{BILL} --run {part}")
    billing.assert_charged_once([1])
    assert billing.reports == [1]


async def test_a_dismissed_part_is_not_counted_as_unfinished(billing):
    await fail_and_hang(billing, (1, "globex"), (1, "initech"))
    billing.tocsin(f"job dismiss {BILL} --part globex --yes")
    lines = [line.split() for line in billing.tocsin(f"run get {run_of(1)}").splitlines()]
    assert ["unfinished", "initech"] in lines
