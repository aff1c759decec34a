from tests.support.cluster import three
from tests.support.released import mixed, released

__all__ = ["mixed", "released", "three"]
