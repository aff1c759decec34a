"""The lease that a handler presents, so that its worker's credential may trigger jobs."""

from tocsin._team import LEASE_KEY
from tocsin.context import current


def metadata() -> tuple[tuple[str, str], ...]:
    """Empty outside a handler."""
    try:
        context = current()
    except LookupError:
        return ()
    # A context that a test has built may have any name, but gRPC sends only printable ASCII.
    claim = f"{context.fencing_token} {context.run}"
    return ((LEASE_KEY, claim),) if claim.isascii() and claim.isprintable() else ()
