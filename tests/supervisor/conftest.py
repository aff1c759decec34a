from tests.support.client import kit

__all__ = ["kit"]
