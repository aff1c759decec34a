"""Computes how long a run waits before its next attempt.

Invariants:
    - The jitter is a hash of the run and the attempt, so every replica computes the same wait.
    - No wait exceeds the policy's maximum, even with jitter.
"""

import hashlib

from tocsin_node.core.model import RetryPolicy

_JITTER_PERMILLE = 100  # +-10 %, so that runs which failed together do not retry together


def backoff_ms(policy: RetryPolicy, *, attempt: int, run: str) -> int:
    """How long to wait after a failed attempt, in whole milliseconds.

    Args:
        attempt: number of the attempt that failed, from 1.
        run: name of the run; with the attempt it decides the jitter.
    """
    wait_ms = policy.initial_backoff_ms
    for _ in range(attempt - 1):
        wait_ms = wait_ms * policy.multiplier_permille // 1000
        if wait_ms >= policy.max_backoff_ms:
            break
    wait_ms = min(wait_ms, policy.max_backoff_ms)
    jitter_ms = wait_ms * _jitter_permille(run, attempt) // 1000
    return min(wait_ms + jitter_ms, policy.max_backoff_ms)


def _jitter_permille(run: str, attempt: int) -> int:
    digest = hashlib.blake2b(f"{run}#{attempt}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") % (2 * _JITTER_PERMILLE + 1) - _JITTER_PERMILLE
