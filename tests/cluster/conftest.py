from tests.support.cluster import five, three

__all__ = ["five", "three"]
