"""Reads the names in a filter, and reports a namespace that has no jobs.

Commands use this before they load the client.
"""

import re

from tocsin.errors import NotFound

_TERMS = re.compile(r'(?:[^\s"]|"[^"]*")+')


def terms_of(text: str) -> list[str]:
    return _TERMS.findall(text)


def names_in(text: str, key: str) -> list[str]:
    """The values of a filter's terms with a key, such as `job`."""
    terms = (term.partition("=") for term in terms_of(text))
    return list(dict.fromkeys(value.strip('"') for name, _, value in terms if name == key))


def no_job_in(namespace: str) -> NotFound:
    return NotFound(
        f"no job in namespace {namespace}",
        reason="JOB_NOT_FOUND",
        metadata={"namespace": namespace},
        hint="tocsin job list shows all jobs; tocsin job get shows one",
    )
