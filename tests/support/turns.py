"""Counts the work that is done without yielding to the event loop."""

import asyncio
from collections import Counter


def calls_by_turn(monkeypatch, owner, name):
    """Returns a live count of a function's calls in each turn of the loop."""
    calls, real, loop = Counter(), getattr(owner, name), asyncio.get_running_loop()
    turn = 0

    def next_turn():
        nonlocal turn
        turn += 1

    def counted(*args, **keywords):
        if not calls[turn]:
            loop.call_soon(next_turn)
        calls[turn] += 1
        return real(*args, **keywords)

    monkeypatch.setattr(owner, name, counted)
    return calls
