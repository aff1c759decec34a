"""The work of `bench.ordinary`, and the processes that do it outside the built-in workers.

python -m bench._ordinary site PORT [PEM]            answers every request with "ok"
python -m bench._ordinary worker CONFIG SLOTS        runs the plain functions
python -m bench._ordinary bare KIND COUNT SLOTS URL PEM   does the work without Tocsin
"""

import asyncio
import contextlib
import functools
import http.client
import logging
import os
import random
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

COMMAND = "echo hi"
SHELL = "/bin/bash", "-eo", "pipefail"  # what the shell worker starts by default
SLOW_S = (0.05, 0.5)
SLEEPS_S = {"2ms": 0.002, "50ms": 0.05}
# The HTTPS key exchange is P-256. A machine's OpenSSL settings may prefer a much slower one.
CURVE = "prime256v1"

log = logging.getLogger("app")
_thread = threading.local()


def function() -> None:
    """Does nothing, like the functions of the other queues in `bench.peers`."""


def logs() -> None:
    log.info("done")


def _sleeping(seconds: float) -> Callable[[object], None]:
    return lambda context: time.sleep(seconds)


def slow(number: int) -> float:
    """Returns how long it kept its slot busy."""
    began = time.monotonic()
    time.sleep(random.Random(number).uniform(*SLOW_S))
    return time.monotonic() - began


def _get(url: str, tls: ssl.SSLContext, *, keeps: bool) -> None:
    """Like the worker, it opens a connection for each request, unless it `keeps` one per thread."""
    parts = urlsplit(url)
    if parts.scheme == "http":
        connection = http.client.HTTPConnection(parts.netloc)
    elif keeps and hasattr(_thread, "connection"):
        connection = _thread.connection
    else:
        connection = _thread.connection = http.client.HTTPSConnection(parts.netloc, context=tls)
    connection.request("GET", "/")
    connection.getresponse().read()
    if not keeps:
        connection.close()


def _bare(kind: str, count: str, slots: str, url: str, pem: str) -> None:
    """Prints the CPU seconds that the work took."""
    work: Callable[[], object] = logs if kind == "logs" else function
    if kind == "command":
        work = functools.partial(subprocess.run, [*SHELL, "-c", COMMAND], capture_output=True)
    elif kind in SLEEPS_S:
        work = functools.partial(time.sleep, SLEEPS_S[kind])
    elif kind in ("http", "https", "reuse"):
        work = functools.partial(
            _get, url, ssl.create_default_context(cafile=pem), keeps=kind == "reuse"
        )
    used = sum(os.times()[:4])
    with ThreadPoolExecutor(int(slots)) as threads:
        list(threads.map(lambda _: work(), range(int(count))))
    print(sum(os.times()[:4]) - used)


def _worker(config: str, slots: str) -> None:
    import tocsin  # noqa: PLC0415 - the bare work runs without it

    worker = tocsin.Worker(config, slots=int(slots))
    worker.add_handler("function", lambda context: function())
    for name, seconds in SLEEPS_S.items():
        worker.add_handler(name, _sleeping(seconds))
    worker.add_handler("logs", lambda context: logs())
    worker.add_handler("slow", lambda context, number: slow(number))
    worker.run()


async def _site(port: str, pem: str = "") -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")

    tls = None
    if pem:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(pem)
        tls.set_ecdh_curve(CURVE)
    server = await asyncio.start_server(answer, "127.0.0.1", int(port), backlog=1000, ssl=tls)
    await server.serve_forever()


if __name__ == "__main__":
    what, *arguments = sys.argv[1:]
    logging.basicConfig(level=logging.INFO)
    if what == "site":
        asyncio.run(_site(*arguments))
    else:
        {"bare": _bare, "worker": _worker}[what](*arguments)
