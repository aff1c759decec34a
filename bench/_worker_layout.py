"""Tells where the private modules of the worker library are, in the version under test.

A comparison runs this checkout's benchmarks with the library of another version. Up to 0.9.0,
those modules are directly in `tocsin.worker`.
"""

from importlib.util import find_spec

HAS_FOLDERS = find_spec("tocsin.worker._link") is not None
