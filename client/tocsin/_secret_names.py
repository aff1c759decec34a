"""Valid names of secrets, and the names of variables that hold one.

Nodes and commands use these without loading the worker.
"""

import re

from tocsin._secret_forms import OTHER_VARIABLE, SECRET_VARIABLE

SECRET_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
NAME_RULE = "a secret name of 1 to 63 characters from A-Z a-z 0-9 . _ -"

_SECRET_VARIABLE = re.compile(SECRET_VARIABLE)
_OTHER_VARIABLE = re.compile(OTHER_VARIABLE)


def is_secret_name(name: object) -> bool:
    """Whether `name` is a valid secret name. Such a name is safe to use as a file name."""
    return isinstance(name, str) and SECRET_NAME.fullmatch(name) is not None


def is_secret_variable(name: str) -> bool:
    """Whether a variable's name marks its value as secret."""
    name = name.upper()
    return bool(_SECRET_VARIABLE.search(name)) and not _OTHER_VARIABLE.search(name)
