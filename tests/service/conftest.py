from tests.support.api import one, three

__all__ = ["one", "three"]
