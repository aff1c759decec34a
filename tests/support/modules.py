"""Modules whose source a test supplies."""

from importlib.util import module_from_spec, spec_from_file_location


def new_module(name):
    """An empty module with a spec, without which formatting its tracebacks raises a warning."""
    return module_from_spec(spec_from_file_location(name, f"{name}.py"))
