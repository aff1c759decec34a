"""Generated dataclasses and pydantic models arrive equal, or are refused before they are sent."""

from collections import Counter

import pytest

from tests.support.generated_values import SECRET, case, described, receive

CASES = 60


@pytest.mark.parametrize("seed", range(20))
def test_a_generated_value_arrives_equal_or_is_refused(seed):
    outcomes = Counter()
    for number in range(seed * CASES, (seed + 1) * CASES):
        made = case(number)
        try:
            payload = made.job.payload(made.value)
        except TypeError, ValueError:
            if not made.may_be_refused:
                pytest.fail(f"case {number} was refused: {made.value!r}")
            outcomes["refused"] += 1
            continue
        assert SECRET.encode() not in payload
        receive(made.job, payload)
        assert made.received == [made.value], f"case {number}"
        assert described(made.received[0]) == described(made.value), f"case {number}"
        outcomes["arrived"] += 1
    assert outcomes["arrived"] > outcomes["refused"]
