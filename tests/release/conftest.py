from tests.support.cluster import three
from tests.support.released import mixed, release, released

__all__ = ["mixed", "release", "released", "three"]
