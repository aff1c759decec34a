"""A gRPC event for a loop that has closed is not logged by the loops that remain."""

import asyncio
import subprocess
import sys

from tocsin._transport.channel import open_channel, quiet_poller
from tocsin_node.runtime.ports import free_ports


async def outlive_another_loop():
    address = f"127.0.0.1:{free_ports(1)[0]}"
    loop, seen = asyncio.get_running_loop(), asyncio.Event()
    quiet_poller(loop)
    handler = loop.get_exception_handler()

    def observe(loop, context):
        handler(loop, context)
        if isinstance(context.get("exception"), RuntimeError):
            seen.set()

    async def leave_a_call():
        channel = open_channel(address)
        call = channel.unary_unary("/test/Wait")(b"", wait_for_ready=True)
        await asyncio.sleep(0)
        return channel, call

    def run_and_close():
        other = asyncio.new_event_loop()
        try:
            return other.run_until_complete(leave_a_call())
        finally:
            other.close()

    loop.set_exception_handler(observe)
    async with open_channel(address):
        _channel, call = await asyncio.to_thread(run_and_close)
        call._cython_call.cancel("its event arrives after its loop has closed")
        await seen.wait()


def test_an_event_for_a_closed_loop_is_not_logged():
    # In its own process, because the other loops of this one could take the event.
    done = subprocess.run(
        [sys.executable, "-P", __file__], capture_output=True, text=True, timeout=120, check=True
    )
    assert "PollerCompletionQueue" not in done.stderr


async def test_the_same_error_from_other_code_is_logged(caplog):
    def fail():
        raise RuntimeError("Event loop is closed")

    loop = asyncio.get_running_loop()
    before = loop.get_exception_handler()
    quiet_poller(loop)
    try:
        loop.call_soon(fail)
        await asyncio.sleep(0)
    finally:
        loop.set_exception_handler(before)
    assert "Event loop is closed" in caplog.text


if __name__ == "__main__":
    asyncio.run(outlive_another_loop())
