"""Finds in SQL the records that may match a filter, and their jobs, without decoding them.

A run's record includes its definition, and MessagePack stores text as it is. So a record that lacks
a term's bytes cannot match. Other bytes can look the same, so each row is checked afterwards.
"""

# ruff: noqa: S608 - the SQL text is built from constants

import re
from typing import NamedTuple

from msgspec.msgpack import encode

from tocsin_node.core.model import CHILD_MARK, EventKind, RunState
from tocsin_node.service._filters import LABEL, PARAM, Term

# The characters that `casefold` turns into ASCII letters, whereas SQLite's `lower` does not.
FOLDED = "ßİŉſǰẖẗẘẙẚẞ\u212aﬀﬁﬂﬃﬄﬅﬆ"


class Sql(NamedTuple):
    text: str
    values: tuple[object, ...] = ()


def clues(term: Term) -> tuple[Sql | None, Sql | None]:
    """Returns a condition that each matching run meets, and a query for at least their jobs."""
    if term.key == "text":
        return _of_word(max(re.findall("[!-~]*", term.value.casefold()), key=len))
    if term.key == "search":
        # A parameter is stored without its `=`. No index has the jobs whose runs have some input.
        return _of_word(max(re.findall("[!-<>-~]*", term.value.casefold()), key=len))[0], None
    if term.key == "key" and term.value:
        keyed = "SELECT job FROM runs INDEXED BY runs_by_key WHERE job > '' AND key != ''"
        return None, Sql(f"{keyed} AND +key = ?", (term.value.replace('""', '"'),))
    if term.key in ("cause", "host", "part"):
        part = (CHILD_MARK + term.value).encode() if term.key == "part" else encode(term.value)
        return Sql("instr(record, ?)", (part,)), None
    parts = {
        LABEL: [encode((term.label, term.value))],
        PARAM: [encode(term.label)],
        "queue": [encode(term.value)],
        "handler": [term.value.removesuffix("*").encode()],
        "delivery": list(map(encode, EventKind)) if term.value == "true" else [],
    }.get(term.key)
    if not parts:
        return None, None
    has = Sql(" OR ".join(["instr(record, ?)"] * len(parts)), tuple(parts))
    return has, Sql(f"SELECT job FROM definitions NOT INDEXED WHERE {has.text}", has.values)


def _of_word(word: str) -> tuple[Sql | None, Sql | None]:
    """For lower-case ASCII without spaces, which therefore lies within one field of a run."""
    if not word:
        return None, None
    folds = ((each.encode(), each.casefold()) for each in FOLDED)
    odd = [raw for raw, fold in folds if fold in word or word[-1] in fold or word[0] in fold[1:]]
    has = "instr(lower(record), ?)" + " OR instr(record, ?)" * len(odd)
    in_key = "instr(lower(key), ?)" + " OR instr(CAST(key AS BLOB), ?)" * len(odd)
    # Besides its definition, a run has a name, a key, and a kind of error unless it succeeded.
    jobs = f"""SELECT job FROM definitions NOT INDEXED WHERE {has}
        UNION ALL SELECT job FROM runs INDEXED BY runs_by_key
            WHERE job > '' AND key != '' AND ({in_key})
        UNION ALL SELECT job FROM runs INDEXED BY runs_unsuccessful
            WHERE namespace > '' AND state != 'SUCCEEDED' AND ({has})
        UNION ALL SELECT job FROM runs INDEXED BY runs_by_name WHERE name > '' AND name LIKE ?"""
    values, is_common = (word, *odd), word in RunState.SUCCEEDED.lower()
    return Sql(has, values), None if is_common else Sql(jobs, (*values * 3, f"%{word}%"))
