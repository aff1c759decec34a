from tests.support.api import one, three
from tests.support.two_shards import layout, pytest_generate_tests

__all__ = ["layout", "one", "pytest_generate_tests", "three"]
