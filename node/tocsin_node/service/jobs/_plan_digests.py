"""Lets a caller confirm the plan of a dry run, and nothing else.

A response lists only the start of a long plan, so the leader digests all of it. A request that
carries the digest is refused if its own plan has another.
"""

import hashlib

from tocsin_node.admission import RequestError, Violations

DIGEST_BYTES = 16


class PlanDigest:
    """A digest of a plan's items, in any order."""

    def __init__(self) -> None:
        self._sum = 0

    def add(self, *facts: object) -> None:
        hashed = hashlib.blake2b(repr(facts).encode(), digest_size=DIGEST_BYTES)
        self._sum += int.from_bytes(hashed.digest())

    def __str__(self) -> str:
        return (self._sum % (1 << 8 * DIGEST_BYTES)).to_bytes(DIGEST_BYTES).hex()

    def require(self, expected: str) -> None:
        """Raises PLAN_CHANGED, unless `expected` is this digest or empty."""
        if expected not in ("", str(self)):
            message = "the plan has changed since its dry run; review the new plan, and confirm it"
            raise RequestError("PLAN_CHANGED", message)


def check(plan_digest: str, faults: Violations) -> None:
    if len(plan_digest) not in (0, 2 * DIGEST_BYTES):
        faults.add("plan_digest", "allowed: nothing, or the plan_digest of a dry run")
