"""Tells workers' libraries apart by `Hello.sdk`, to advise only an upgrade that exists.

The Python library has every feature of its release. No release of the JavaScript worker has parts,
pacing or shards, and nothing is known about other libraries.
"""

from collections.abc import Collection

_PYTHON = "tocsin-python/"
_JAVASCRIPT = "tocsin-javascript/"


def is_python(sdk: str) -> bool:
    return sdk.startswith(_PYTHON)


def remedy_for_missing_feature(sdks: Collection[str]) -> str:
    """What to do if no worker with one of these libraries can take a run."""
    if all(map(is_python, sdks)):
        return "upgrade one"
    if any(map(is_python, sdks)):
        return "upgrade a Python one"
    if all(sdk.startswith(_JAVASCRIPT) for sdk in sdks):
        return "the JavaScript worker cannot, so use a Python worker"
    return "use a worker that does, such as the Python worker"
