"""Which shard's answer to a directory lookup counts."""

import asyncio

import pytest

from tocsin._transport.channel import Router
from tocsin.errors import NotAllowed, Unavailable
from tocsin.v1.shard_pb2 import GetDirectoryResponse

FOUND = GetDirectoryResponse(owners={"red": 1})


def scripted(answers, delay):
    """A router whose shards give these answers; None never answers. Also returns who was asked."""
    router, asked = Router({"n1": "127.0.0.1:1"}), []

    async def ask(shard, request):
        asked.append(shard)
        if isinstance(answer := answers[shard], Exception):
            raise answer
        return answer or await asyncio.Event().wait()

    router.ask, router.lookup_delays = ask, lambda: {None: 0, 1: delay}
    return router, asked


async def test_no_other_shard_is_asked_if_the_endpoints_answer():
    router, asked = scripted({None: FOUND}, 3600)
    await router.look_up()
    assert (asked, router.detour, router.directory.knows("red")) == ([None], None, True)


@pytest.mark.parametrize(("first", "delay"), [(None, 0.01), (Unavailable("down"), 3600)])
async def test_another_shard_answers_after_its_delay_or_a_failure(first, delay):
    router, asked = scripted({None: first, 1: FOUND}, delay)
    router.hurries = True
    assert await asyncio.wait_for(router.look_up(), 60) == FOUND
    assert (asked, router.detour) == ([None, 1], 1)


@pytest.mark.parametrize(
    ("refusals", "error", "detour"), [((), Unavailable, None), ((NotAllowed,), NotAllowed, 1)]
)
async def test_a_refusal_is_an_answer_only_if_the_router_says_so(refusals, error, detour):
    router, _ = scripted({None: Unavailable("down"), 1: NotAllowed("no")}, 0)
    router.refusals = refusals
    with pytest.raises(error):
        await router.look_up()
    assert router.detour == detour
