"""The scenario `in-order` on real processes, and its check of the ledger."""

from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest

from tests.support.seeds import chosen_seed
from tocsin import OverlapPolicy
from tocsin_node.verify import postings
from tocsin_node.verify.drill import Drill
from tocsin_node.verify.scenarios import SCENARIOS
from tocsin_node.verify.target import Target

SCENARIO = SCENARIOS["in-order"]


@pytest.mark.slow
async def test_every_posting_arrives_once_and_in_order(tmp_path):
    result = await Drill(SCENARIO, chosen_seed(), tmp_path, print).run()
    assert result.verdict.broken == []
    assert len(result.history.effects) == postings.TOTAL
    kinds = sorted(fault.kind for fault in result.history.faults)
    assert kinds == ["leader killed", "leader killed", "worker died"]


@pytest.mark.slow
async def test_a_limit_of_one_without_in_order_fails_the_check(tmp_path):
    script = partial(postings.post_through_kills, overlap=OverlapPolicy.ALLOW)
    result = await Drill(replace(SCENARIO, script=script), chosen_seed(), tmp_path, print).run()
    print(f"{len(result.verdict.broken)} accounts are out of order")
    assert {each.rule for each in result.verdict.broken} == {"in-order"}
    assert len(result.history.effects) == postings.TOTAL


@pytest.mark.quick
@pytest.mark.parametrize("last", [[18], [18, 19, 19], [19, 18]], ids=["lost", "twice", "swapped"])
def test_the_check_names_the_account_that_is_wrong(last):
    wrong, *others = postings.ACCOUNTS
    ledger = [(account, number) for account in others for number in postings.NUMBERS]
    ledger += [(wrong, number) for number in [*range(18), *last]]
    (message,) = postings.wrong_accounts(ledger)
    assert message.startswith(f"{wrong} has")


@pytest.mark.quick
def test_the_ledger_ignores_a_repeated_key_and_refuses_an_old_token(tmp_path):
    with closing(Target(tmp_path / "target.sqlite")) as target:
        assert target.post("a", 0, key="k0", run="r0", token=1)
        assert target.post("a", 0, key="k0", run="r0", token=3)
        assert not target.post("a", 1, key="k1", run="r1", token=2)
        assert target.postings() == [("a", 0)]
