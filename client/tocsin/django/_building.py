"""Holds the function that returns the project's worker. The package sets it when it is imported.

The worker is assembled from modules that use it in turn, so those cannot import its builder.
"""

from collections.abc import Callable

build: Callable[[], object]
