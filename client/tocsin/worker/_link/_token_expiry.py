"""Warns in a worker's log before its token expires."""

import asyncio
import logging
import time
from collections.abc import Callable

from tocsin._transport.channel import Pool
from tocsin.errors import ApiError, ConfigError
from tocsin.v1 import access_pb2

log = logging.getLogger("tocsin.worker")

# In seconds.
FIRST_AFTER = 5.0  # so that the call does not compete with the handshakes of a starting fleet
ASK_WITHIN = 5.0
ASK_EVERY = 3600.0
REPEAT_MIN = 60.0
REPEAT_MAX = 86_400.0


async def watch(pool: Pool, has_connected: Callable[[], bool]) -> None:
    """Asks the cluster before each warning, as the token may have been replaced or extended."""
    pause = FIRST_AFTER
    while pool.token():
        await asyncio.sleep(pause)
        if has_connected():
            pause = await _check(pool)


async def _check(pool: Pool) -> float:
    """Returns the seconds until the next check."""
    try:
        own = await pool.call(
            lambda s: s.access.WhoAmI, access_pb2.WhoAmIRequest(), within=ASK_WITHIN
        )
    except ApiError, ConfigError:
        return REPEAT_MIN  # The session reports an unreachable cluster or a refused token.
    if not own.HasField("replace_time"):
        return ASK_EVERY
    if (early := own.replace_time.ToMilliseconds() / 1000 - time.time()) > 0:
        return min(early + 1, ASK_EVERY)
    log.warning(
        "token %s of %s expires at %s; this worker will then stop its attempts and exit. %s",
        own.token_id,
        own.principal.name,
        f"{own.expire_time.ToDatetime():%Y-%m-%dT%H:%M:%SZ}",
        "Run tocsin login again"
        if own.HasField("session")
        else "Replace its credential file, which needs no restart",
    )
    return min(max((own.expire_time.seconds - time.time()) / 2, REPEAT_MIN), REPEAT_MAX)
