"""Checks the job names that callers pass."""


def to_name(name: str) -> str:
    """The name, unless it is a function, for which protobuf's own error gives no cause."""
    if callable(name):
        own, job = getattr(name, "__name__", "given"), getattr(name, "name", None)
        advice = f"; pass {job!r}" if isinstance(job, str) else ""
        raise TypeError(f"expected the name of a job, not the function {own}{advice}")
    return name


def to_parent(name: str) -> str:
    """The API's parent for a job or a namespace, which users also write as `NAMESPACE/`.

    A lone slash stays invalid, because an empty parent means every namespace.
    """
    return to_name(name).removesuffix("/") or name
