"""A worker with one handler of each kind. Each records a span of its own."""

import asyncio
import sys

from opentelemetry import trace

from tests.docs.pages import block
from tocsin import Worker

exec(block("guide/logs.md", "set_tracer_provider"))  # noqa: S102 - the documented set-up


def plain(ctx):
    with trace.get_tracer("test").start_as_current_span("inner"):
        return ctx.traceparent


async def waiting(ctx):
    await asyncio.sleep(0.01)
    return plain(ctx)


if __name__ == "__main__":
    worker = Worker(sys.argv[1])
    worker.handler("thread")(plain)
    worker.handler("process", executor="process")(plain)
    worker.handler("async")(waiting)
    worker.run()
