from tests.support.pipeline import p

__all__ = ["p"]
