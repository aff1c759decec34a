"""Page tokens, page sizes, and names kept in order."""

import asyncio
import base64
import random

import msgspec
import pytest

from tests.support.seeds import chosen_seed
from tocsin_node.admission import RequestError
from tocsin_node.clock import ClusterClock
from tocsin_node.runtime.slicing import SLICE_MS
from tocsin_node.service import _pages
from tocsin_node.service._pages import (
    BUCKET_MAX,
    PAGE_BYTES_MAX,
    TURNS_BETWEEN,
    Page,
    Slices,
    SortedNames,
    decode_token,
    encode_token,
)


def test_a_token_leads_back_to_its_position() -> None:
    token = encode_token((1_800_000_000_123, "a/b/c"), "ListRuns", "a", "state=FAILED")
    found = decode_token(token, "ListRuns", "a", "state=FAILED")
    assert found == (1_800_000_000_123, "a/b/c")
    assert decode_token("", "ListRuns", "a", "state=FAILED") is None


@pytest.mark.parametrize(
    "token",
    [
        encode_token((0, "a"), "ListRuns", "b", ""),  # of another list
        "x",
        "====",
        "ü",
        "\x00",
        "A" * 5_000,
        base64.urlsafe_b64encode(b"\x00" * 9).decode(),
        base64.urlsafe_b64encode(msgspec.msgpack.encode(["a", 1, 2])).decode(),
        base64.urlsafe_b64encode(msgspec.msgpack.encode({})).decode(),
    ],
)
def test_other_tokens_are_refused(token: str) -> None:
    with pytest.raises(RequestError) as caught:
        decode_token(token, "ListRuns", "a", "")
    assert caught.value.reason == "PAGE_TOKEN_INVALID"


def test_parameters_cannot_be_shifted_into_each_other() -> None:
    token = encode_token((0, "a"), "ListRuns", "a", "b")
    with pytest.raises(RequestError):
        decode_token(token, "ListRuns", "ab", "")


def test_a_page_ends_by_count_or_by_bytes_but_never_empty() -> None:
    by_count = Page(2)
    assert [by_count.takes(10) for _ in range(3)] == [True, True, False]
    by_bytes = Page(1_000)
    assert by_bytes.takes(PAGE_BYTES_MAX + 1)
    assert not by_bytes.takes(1)


def test_names_stay_in_order() -> None:
    rng = random.Random(chosen_seed())
    model = {f"n{rng.randrange(10**6)}" for _ in range(3 * BUCKET_MAX)}
    names = SortedNames(model)
    for step in range(4 * BUCKET_MAX):
        name = f"n{rng.randrange(10**6)}"
        if rng.random() < 0.6:
            names.add(name)
            model.add(name)
        else:
            gone = rng.choice([name, "zz", "a"])
            names.discard(gone)
            model.discard(gone)
        if step % 100 == 0:
            # Neighbours mostly, as of a batch of new jobs, some of which may be there already.
            first, apart = rng.randrange(10**6), rng.choice((0, 0, 1_000))
            batch = [
                f"n{first}-{rng.randrange(1 + apart)}-{n}" for n in range(rng.choice((1, 900)))
            ]
            for _ in range(rng.choice((1, 2))):
                names.add_all(batch)
            model.update(batch)
        if step % 1_000 == 0:
            after, most = f"n{rng.randrange(10**6)}", rng.randrange(1, 3_000)
            expected = sorted(one for one in model if one > after)[:most]
            assert names.after(after, most=most) == expected
    assert list(names) == sorted(model)
    for name in sorted(model):
        names.discard(name)
    assert list(names) == []
    assert names.after("", most=1) == []
    names.add("again")
    assert list(names) == ["again"]


@pytest.mark.parametrize("mixed", [False, True])
def test_many_names_are_put_in_order_some_at_a_time(
    monkeypatch: pytest.MonkeyPatch, mixed: bool
) -> None:
    monkeypatch.setattr(_pages, "SORTED_AT_ONCE", 500)
    names = [f"n{number:05}" for number in range(7_300)]
    given = random.Random(1).sample(names, len(names)) if mixed else names
    found = SortedNames(given)
    assert list(found) == names
    assert found.after("n04999", most=3) == ["n05000", "n05001", "n05002"]
    found.add("n04999a")
    assert found.after("n04999", most=1) == ["n04999a"]


class HandClock:
    """A host clock that stands until a test moves it."""

    now_ms = 0

    def wall_ms(self) -> int:
        return self.now_ms

    def elapsed_ms(self) -> int:
        return self.now_ms


async def test_a_walk_gives_way_when_its_slice_is_used_up() -> None:
    hand = HandClock()
    pace = Slices(ClusterClock(hand)).begin()
    turns = 0

    async def other() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    task = asyncio.ensure_future(other())
    await asyncio.sleep(0)
    before = turns
    for _ in range(1_000):
        await pace.pause_if_expired()
    assert turns == before, "nothing took long, so nothing gave way"
    hand.now_ms += SLICE_MS
    await pace.pause_if_expired()
    assert turns - before >= TURNS_BETWEEN
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_the_slices_of_several_walks_are_spread() -> None:
    """Whoever else runs gets its turns between any two slices, not after all of them."""
    hand = HandClock()
    slices = Slices(ClusterClock(hand))
    slices_done = 0
    seen: list[int] = []

    async def walk() -> None:
        nonlocal slices_done
        pace = slices.begin()
        for _ in range(20):
            hand.now_ms += SLICE_MS
            slices_done += 1
            await pace.pause_if_expired()

    walks = [asyncio.ensure_future(walk()) for _ in range(4)]
    while not all(task.done() for task in walks):
        seen.append(slices_done)
        await asyncio.sleep(0)
    # The four first slices meet; after that, any ten turns in a row hold at most two.
    begun = next(at for at, done in enumerate(seen) if done >= 4)
    steady = seen[begun:]
    windows = zip(steady, steady[TURNS_BETWEEN - 1 :], strict=False)
    assert max(later - earlier for earlier, later in windows) <= 2
