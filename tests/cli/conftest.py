from tests.support.cli import client, tocsin

__all__ = ["client", "tocsin"]
