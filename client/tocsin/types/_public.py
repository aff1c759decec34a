"""Gives the public types the name of their package as their module.

Pickles and reprs then do not depend on the layout of the package.
"""

import sys

_PACKAGE = "tocsin.types"


def publish(module: str) -> None:
    """Call it at the end of each module that defines public types."""
    public = sys.modules[_PACKAGE].__all__
    for name, value in vars(sys.modules[module]).items():
        if name in public and getattr(value, "__module__", "") == module:
            value.__module__ = _PACKAGE
