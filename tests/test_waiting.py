"""The two polling functions of the tests."""

import asyncio

import pytest

from tests.support import async_waiting, waiting


def on_a_loop(*arguments, **options):
    return asyncio.run(async_waiting.until(*arguments, **options))


@pytest.mark.parametrize("until", [waiting.until, on_a_loop])
def test_waiting_returns_the_value_or_names_the_condition(until):
    values = [7, None, 0]
    assert until(values.pop) == 7
    with pytest.raises(TimeoutError, match=r"(?s)not within 0\.01 s: .*7 in values.*\nthe log$"):
        until(lambda: 7 in values, within_s=0.01, logs=lambda: "the log")


def test_an_async_condition_that_hangs_times_out():
    with pytest.raises(TimeoutError, match="an answer"):
        on_a_loop(asyncio.Event().wait, "an answer", within_s=0.01)
