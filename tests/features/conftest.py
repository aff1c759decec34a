from tests.support.pipeline import p
from tests.support.team import team

__all__ = ["p", "team"]
