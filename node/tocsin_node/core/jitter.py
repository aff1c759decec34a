"""Spreads the jobs of one schedule over time. The leader and the rules must agree on each delay."""

from hashlib import blake2b


def jitter_ms(job_name: str, window_ms: int) -> int:
    """The job's own delay inside a jitter window: the same on every node, for ever.

    Args:
        job_name: full name; its hash decides, so a job keeps its place through edits.
        window_ms: length of the window; 0 or less means no jitter.

    Returns:
        Whole milliseconds in [0, window_ms), evenly spread over job names.
    """
    if window_ms <= 0:
        return 0
    digest = blake2b(job_name.encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") * window_ms >> 64
