from tests.support.two_shards import layout, pytest_generate_tests

__all__ = ["layout", "pytest_generate_tests"]
