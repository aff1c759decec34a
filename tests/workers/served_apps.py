"""Applications for uvicorn and gunicorn. Each execution of /work adds a line to `executions`."""

import asyncio
import time
from pathlib import Path

from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.responses import Response
from starlette.routing import Route

WORK_S = 0.01


def record(name, line):
    with Path(name).open("a") as file:
        file.write(f"{line}\n")


async def work(request):
    await asyncio.sleep(WORK_S)
    record("executions", request.headers["Tocsin-Run"])
    return Response("ok")


async def fail(request=None):
    await asyncio.sleep(WORK_S)
    raise RuntimeError("another job's error")


async def fail_later(request):
    return Response("ok", background=BackgroundTask(fail))


asgi = Starlette(
    routes=[Route(f"/{each.__name__}", each, methods=["POST"]) for each in (work, fail, fail_later)]
)


class FailsOnClose(list):
    def close(self):
        time.sleep(WORK_S)
        raise RuntimeError("another job's error")


def wsgi(environ, start_response):
    if environ["PATH_INFO"] == "/fail":
        raise RuntimeError("another job's error")
    start_response("200 OK", [("Content-Length", "2")])
    if environ["PATH_INFO"] == "/fail_later":
        return FailsOnClose([b"ok"])
    record("executions", environ["HTTP_TOCSIN_RUN"])
    return [b"ok"]
