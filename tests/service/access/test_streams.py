"""How often the tokens of open streams are checked."""

import asyncio
import contextlib
import math
from unittest import mock

from tocsin_node.service.access.caller import Caller
from tocsin_node.service.access.streams import CHECKS_AT_ONCE, OpenStreams


async def test_a_token_is_checked_when_it_is_new_or_expires_and_when_the_rules_change():
    ends = {str(number): math.inf for number in range(2 * CHECKS_AT_ONCE)} | {"0": 5_000}
    check = mock.Mock(side_effect=lambda token, _: ends[token])
    streams, interrupts = OpenStreams(check), {token: mock.Mock() for token in ends}

    def ended():
        return [token for token, each in interrupts.items() if each.reschedule.called]

    with contextlib.ExitStack() as stack:
        for token, interrupt in interrupts.items():
            stack.enter_context(streams.watch(token, Caller("ann", (), token), interrupt))
        streams.check(1_000)
        assert check.call_count == CHECKS_AT_ONCE
        await asyncio.sleep(0)
        streams.check(2_000)
        assert check.call_count == len(ends)
        ends["0"] = ends["399"] = None
        streams.check(5_000)
        assert (check.call_count, ended()) == (len(ends) + 1, ["0"])
        streams.check()
        await asyncio.sleep(0)
        assert ended() == ["0", "399"]
    assert not streams
