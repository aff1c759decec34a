"""A repair runs and counts only its own jobs, whatever earlier repairs covered."""

from tests.features.test_repair import DAILY, counts, p, repaired  # noqa: F401
from tests.support.pipeline import day


async def test_a_job_does_not_inherit_the_repair_of_its_namespace(p):  # noqa: F811
    await p.job("backup", DAILY)
    await p.job("charge", DAILY)
    p.broken = {"backup 01 01:00", "charge 01 01:00"}
    await p.to("01 12:00")
    await repaired(p, "default/", day(1))
    p.broken.clear()

    plan, after = await repaired(p, "backup", day(1))
    assert p.ran == ["backup 01 01:00"]
    assert counts(plan) == {"backup": {"retry": 1}}
    assert after.complete


async def test_a_job_with_the_same_input_takes_no_part(p):  # noqa: F811
    await p.job("load", DAILY)
    await p.job("backup", DAILY, "load")
    await p.job("charge", DAILY, "load")
    p.broken = {"charge 01 01:00", "load 02 01:00", "charge 02 01:00"}
    await p.to("02 12:00")
    p.broken.remove("load 02 01:00")
    await repaired(p, "default/", day(1))
    p.broken.clear()

    plan, _ = await repaired(p, "backup", day(1))
    assert (p.ran, plan.complete) == ([], True)
    _, after = await repaired(p, "charge", day(2))
    assert (p.ran, after.complete) == (["charge 02 01:00"], True)
