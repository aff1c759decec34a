"""gRPC connections to a cluster: `resolve` finds the nodes, and a `Router` calls them."""

from tocsin._transport.channel._endpoints import Nodes, resolve
from tocsin._transport.channel._pool import Caller, Pool, Unary
from tocsin._transport.channel._router import BaseRouter, Router
from tocsin._transport.channel._standby import StandbyStream
from tocsin._transport.channel._status import StreamBroken
from tocsin._transport.channel._stream import (
    SessionStream,
    TriggerStream,
    append_logs,
    open_session,
    open_triggers,
)
from tocsin._transport.stubs import Stubs, open_channel, quiet_poller

__all__ = [
    "BaseRouter",
    "Caller",
    "Nodes",
    "Pool",
    "Router",
    "SessionStream",
    "StandbyStream",
    "StreamBroken",
    "Stubs",
    "TriggerStream",
    "Unary",
    "append_logs",
    "open_channel",
    "open_session",
    "open_triggers",
    "quiet_poller",
    "resolve",
]
