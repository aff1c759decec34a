"""Limits the nesting of parsed JSON. The parser's own limit depends on the size of the stack."""


def is_deeper_than(value: object, levels: int) -> bool:
    """Whether more than `levels` lists and dicts are nested in each other."""
    level = [value]
    for _ in range(levels + 1):
        parents = [item for item in level if isinstance(item, dict | list)]
        if not parents:
            return False
        level = [
            item for one in parents for item in (one.values() if isinstance(one, dict) else one)
        ]
    return True
