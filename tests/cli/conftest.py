from tests.support.cli import client, tocsin
from tests.support.team import team

__all__ = ["client", "team", "tocsin"]
