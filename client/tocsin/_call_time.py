"""Lets a node tell how long ago a call was sent, without comparing the clocks of two hosts.

A call can wait for a connection, for a busy event loop, in a node's queue and on each node that
forwards it. gRPC counts its deadline down through all of that, so the caller only has to say what
the count began with.

gRPC rounds a deadline up, and does not count the time on the network. The result is therefore a
lower bound.
"""

# The metadata key of the milliseconds from the sending of a try to its deadline.
TIMEOUT_KEY = "tocsin-timeout"


def timeout_metadata(timeout_s: float) -> tuple[str, str]:
    return TIMEOUT_KEY, str(int(timeout_s * 1_000))
