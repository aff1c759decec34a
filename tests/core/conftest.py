from tests.support.machine import m

__all__ = ["m"]
