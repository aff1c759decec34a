"""Valid names of secrets. Nodes check them in payloads without loading the worker."""

import re

SECRET_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
NAME_RULE = "a secret name of 1 to 63 characters from A-Z a-z 0-9 . _ -"


def is_secret_name(name: object) -> bool:
    """Whether `name` is a valid secret name. Such a name is safe to use as a file name."""
    return isinstance(name, str) and SECRET_NAME.fullmatch(name) is not None
