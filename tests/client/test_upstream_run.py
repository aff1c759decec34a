"""`run_handler(upstream=...)` lets a test call a follower without a cluster."""

import pytest

from tocsin.errors import ResultUnavailable
from tocsin.testing import UpstreamRun, run_handler


def total(ctx):
    return sum(part.result for part in ctx.upstream.parts.values())


def test_a_follower_reads_arguments_and_the_result_as_json():
    def convert(ctx):
        return [ctx.upstream_run, ctx.upstream.args["size"], ctx.upstream.result == [1, 2]]

    upstream = UpstreamRun(result=(1, 2), args={"size": "xl"}, run="default/scan/manual-1")
    assert run_handler(convert, upstream=upstream).result == ["default/scan/manual-1", "xl", True]


async def test_an_async_follower_reads_parts():
    async def read(ctx):
        upstream = await ctx.upstream_async()
        names = [name async for name, _ in upstream.parts_async()]
        return [names, (await upstream.part_async("us")).result]

    ran = await run_handler(read, upstream=UpstreamRun(parts={"us": 4, "eu": 3}))
    assert ran.result == [["eu", "us"], 4]


@pytest.mark.parametrize(
    ("upstream", "message"),
    [
        (None, "pass upstream="),
        (UpstreamRun(result=1), "has no parts"),
        (UpstreamRun(parts={"eu": 3, "us": UpstreamRun(error="no data")}), "@us is FAILED"),
        (UpstreamRun(parts={"eu": "x" * 20_000}), "its result is missing"),
    ],
)
def test_what_is_missing_raises(upstream, message):
    with pytest.raises(ResultUnavailable, match=message):
        run_handler(total, upstream=upstream)


def test_an_argument_named_upstream_goes_in_arguments():
    def proxy(ctx, upstream):
        return upstream

    assert run_handler(proxy, arguments={"upstream": "db"}).result == "db"
    with pytest.raises(TypeError, match="arguments="):
        run_handler(proxy, upstream="db")


def test_parts_without_names_are_refused():
    with pytest.raises(TypeError, match="each part's name"):
        UpstreamRun(parts=[3, 4])
