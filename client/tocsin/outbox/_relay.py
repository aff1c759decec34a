"""The job that sends the rows which nobody else has sent, and reports those that are stuck.

It reads the table a page at a time, so its memory does not grow with a backlog. A first sweep sends
only a few rows of each lane, so that one key's backlog does not delay the rows behind it. A second
one works on the long lanes for a while. The run then snoozes, which frees its slot for the runs
that it has just created.
"""

import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from tocsin.client import Client
from tocsin.context import Context
from tocsin.errors import AttemptFailed, Permanent, Snooze
from tocsin.outbox._order import PAGE_ROWS, Sender, Store, lanes_of

FIRST_ROUNDS = 10  # the rows of one lane that the first sweep sends from a page
LONG_LANES_S = 20.0  # how long the second sweep may take
SNOOZES_MIN = 15  # before a run that still sends rows may fail


def relay[S: Store](
    ctx: Context,
    client: Client,
    stores: Iterable[S],
    *,
    stuck: Callable[[S], str] | None = None,
    patience: timedelta = timedelta(minutes=5),
) -> None:
    """Sends the rows of some stores. Call it from the handler of a job that runs regularly.

    A row that the cluster refuses stays, with its error, and each call sends it again.

    Args:
        stuck: Describes the rows of a store that need a person, or returns "" if there are none.
            Without it, another job must report them.
        patience: A run that still sends rows reports a problem only this long after its due time.
            Make it the job's period, so that the next run is then waiting to continue.

    Raises:
        Snooze: It has sent rows, so there may be more.
        Permanent: `stuck` has described rows.
        AttemptFailed: A store raised an error, or the cluster gave no answer.
    """
    accepted_count = 0
    problems = []
    first_error = None
    for store in stores:
        # A refusal after the end of the lease is not the row's fault.
        sender = Sender(client, store, answered=lambda id, entry, answer: ctx.check())
        try:
            accepted_count += _send_all(sender)
            if stuck and (problem := stuck(store)):
                problems.append(problem)
        except Exception as error:  # One database must not hold up the others.
            problems.append(f"{store}: {error}")
            first_error = first_error or error

    if accepted_count and not (problems and _has_gone_on_for_long(ctx, patience)):
        raise Snooze(1, f"sent {accepted_count:,} rows of the outbox, and looks for more")
    if first_error:
        raise AttemptFailed("; ".join(problems), kind="outbox") from first_error
    if problems:
        raise Permanent("; ".join(problems), kind="outbox")


def _has_gone_on_for_long(ctx: Context, patience: timedelta) -> bool:
    """The due time alone does not show that, because a run is late after an outage."""
    is_overdue = ctx.due_time is None or datetime.now(UTC) - ctx.due_time > patience
    return is_overdue and ctx.snooze_count >= SNOOZES_MIN


def _send_all(sender: Sender) -> int:
    accepted_count = _sweep(sender, FIRST_ROUNDS, retries_refused=True)
    if not accepted_count:
        return 0
    limited = replace(sender, deadline=time.monotonic() + LONG_LANES_S)
    return accepted_count + _sweep(limited, PAGE_ROWS, retries_refused=False)


def _sweep(sender: Sender, rounds_max: int, *, retries_refused: bool) -> int:
    """Goes through the table once. Returns how many rows were accepted, or raises ApiError."""
    accepted_count, after_id = 0, 0
    held: set[int] = set()
    while time.monotonic() < sender.deadline:
        places = sender.store.page(after_id, PAGE_ROWS)
        if not places:
            break
        lanes = lanes_of(places)
        held &= lanes
        held |= _lanes_with_rows(sender.store, lanes - held, after_id)
        skipped = () if retries_refused else {each.id for each in places if each.is_refused}
        done = sender.deliver(places, held=held, skipped=skipped, rounds_max=rounds_max)
        if done.outage:
            raise done.outage
        accepted_count += done.accepted_count
        held |= lanes_of(done.left)
        after_id = places[-1].id
    return accepted_count


def _lanes_with_rows(store: Store, lanes: set[int], last_id: int) -> set[int]:
    """Those lanes that have a row on an earlier page.

    It asks the table, because a row can commit after its page was read. It asks after the present
    page was read, by when every predecessor of that page's rows has committed.
    """
    unseen = set(lanes)
    while unseen and last_id:
        found = store.in_lanes(unseen, last_id, PAGE_ROWS)
        unseen -= lanes_of(found)
        if len(found) < PAGE_ROWS:
            break
    return lanes - unseen
