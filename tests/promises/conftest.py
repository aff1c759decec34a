"""Shared fixtures."""

from tests.support.cluster import three
from tests.support.machine import m

__all__ = ["m", "three"]
