"""Follows "On call", compares its output, and judges by the handlers' calls and keys."""

import asyncio
import re
from collections import Counter

import pytest

from tests.docs.pages import blocks
from tests.support.billing import billing  # noqa: F401
from tocsin.cli.job import _repair_undone

# ruff: noqa: F811

pytestmark = pytest.mark.slow
PAGE = list(blocks("docs/guide/on-call.md"))
COMMANDS = "".join(each.text for each in PAGE if each.language == "sh").splitlines()
SESSIONS = [each.text.splitlines() for each in PAGE if each.language == "text"]


def comparable(lines):
    """The page is about nights, and the test about hours."""
    kept = (line for line in lines if not line.startswith("Apply this plan?"))
    return [re.sub(r"\d", "0", line) for line in kept]


async def test_the_three_commands_finish_the_work_and_charge_nobody_twice(billing, monkeypatch):
    monkeypatch.setattr(_repair_undone, "WATCH_EVERY_S", 0.01)
    billing.failing.add((1, "globex"))
    await billing.start_and_hang("initech", hour=3)
    billing.hanging.clear()
    for command, (shown, *output) in zip(COMMANDS, SESSIONS, strict=True):
        assert shown == f"$ {command}"
        line = command + " --yes" * ("repair" in command)
        printed = asyncio.ensure_future(asyncio.to_thread(billing.tocsin, line))
        while not printed.done():
            await asyncio.wait([printed], timeout=0.05)
            await billing.cluster.advance(0.1)
        assert comparable(printed.result().splitlines()) == comparable(output)
    await billing.cluster.advance(5)
    billing.assert_charged_once([1, 2, 3], but=[(1, "globex")])
    assert Counter(billing.reports) == Counter([1, 2, 3])
    assert await billing.listed() == []
