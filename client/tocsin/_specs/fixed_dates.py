"""Finds the dates that a declared job took from the clock when its module was imported.

`args={"day": date.today()}` gives a valid job that works on the same day for ever. There are two
kinds of evidence. The value's source calls a clock, whatever it then computes. Or the value has
today's or yesterday's date, and its source does not spell that date out.
"""

import ast
import inspect
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from itertools import pairwise

from tocsin import _values
from tocsin._input.tree import Fault
from tocsin._mistakes import Mistake
from tocsin._signature import Parameters
from tocsin._specs import origins
from tocsin._specs.job_code import Declaration, starts_by_itself
from tocsin._specs.origins import Origins, Selectors, Site
from tocsin.params import today_zone
from tocsin.types import Job

# As in `datetime`, Django, pandas, Arrow and Pendulum.
_CLOCKS = {"now", "utcnow", "today", "yesterday", "tomorrow"}
# These read the clock unless they get more arguments than this.
_CLOCKS_BY_DEFAULT = {
    ("time", "time"): 0,
    ("time", "time_ns"): 0,
    ("time", "localtime"): 0,
    ("time", "gmtime"): 0,
    ("time", "ctime"): 0,
    ("time", "asctime"): 0,
    ("time", "strftime"): 1,
    ("django.utils.timezone", "localdate"): 0,
    ("django.utils.timezone", "localtime"): 0,
}


def checked(declaration: Declaration, site: Site) -> Declaration:
    """Adds the mistakes of a declaration, whose options were given at `site`."""
    document = declaration.document
    if Mistake.FIXED_DATE.is_intended(document.job.labels):
        return declaration
    mistakes = (*document.mistakes, *_mistakes(document.job, declaration.parameters, site))
    return replace(declaration, document=replace(document, mistakes=mistakes))


def _mistakes(job: Job, parameters: Parameters, site: Site) -> Iterator[Fault]:
    defaults = {
        each.name: _text(each.default)
        for each in parameters.signature.parameters.values()
        if each.default is not each.empty
    }
    for param in job.params:
        text, name = _text(param.default), param.name
        if today_zone(param) is not None or not _may_be_date(text):
            continue
        found = [origins.of_option(site, "params", name)]
        if defaults.get(name) == text:
            found.append(_of_default(parameters, name))
        if _is_from_clock(text, *found):
            yield _fault(f"params.{name}", "the default", name, text)
    if not starts_by_itself(job):
        return
    args = json.loads(job.payload or b"{}")
    yield from _of_args(args, site)
    given = {*args, *(param.name for param in job.params)}
    for name, text in defaults.items():
        if name in given or not _may_be_date(text):
            continue
        if _is_from_clock(text, _of_default(parameters, name)):
            yield _fault("", f"the default of {name}", name, text)
    text = "" if isinstance(job.parts, int) or job.is_listed else _text(job.parts)
    if _may_be_date(text) and _is_from_clock(text, origins.of_option(site, "parts")):
        message = "the names are read from the clock once, and do not change tomorrow"
        yield Fault("parts", f"{message}; pass a function", mistake=Mistake.FIXED_DATE)


def refuse_in_copy(job: Job, args: Mapping[str, object], site: Site) -> None:
    """Raises ValueError for a fixed date in the arguments of `as_job`.

    It applies only at import. In a function, the date can well be meant, as for a subscription's
    first day.
    """
    is_at_import = site.code.co_name == "<module>"
    if is_at_import and starts_by_itself(job) and not Mistake.FIXED_DATE.is_intended(job.labels):
        for fault in _of_args(args, site):
            raise ValueError(f"{job.name}: {Mistake.FIXED_DATE.refusal(str(fault))}")


def _of_args(args: Mapping[str, object], site: Site) -> Iterator[Fault]:
    for name, value in args.items():
        text = _text(value)
        if _may_be_date(text) and _is_from_clock(text, origins.of_option(site, "args", name)):
            yield _fault(f"args.{name}", "its value", name, text)


def _fault(path: str, subject: str, name: str, text: str) -> Fault:
    today = datetime.now().astimezone().date()
    words = {_text(today): "today", _text(today - timedelta(days=1)): "yesterday"}
    if text in words:
        fix = f'use params={{"{name}": "{words[text]}"}}'
    else:  # The day itself could not replace a year, a path or the start of a week.
        fix = f'use params={{"day": "today"}}, and compute {name} from it in the function'
    message = (
        f"{subject} is read from the clock once, at import, and does not change tomorrow; for the "
        f"day of each run, {fix}"
    )
    return Fault(path, message, mistake=Mistake.FIXED_DATE)


def _text(value: object) -> str:
    try:
        return _values.encode(value).decode()
    except TypeError, ValueError:  # A default can be any object, such as a connection.
        return ""


def _may_be_date(text: str) -> bool:
    return re.search("[0-9]", text) is not None


def _of_default(parameters: Parameters, name: str) -> Origins:
    function = inspect.unwrap(parameters.function)
    function = getattr(function, "__func__", function)
    if not inspect.isfunction(function):
        return Origins()
    return origins.of_default(function.__code__, function.__globals__, name)


def _is_from_clock(text: str, *found: Origins) -> bool:
    if any(_is_clock(selectors) for each in found for selectors in each.imported):
        return True
    expressions = [node for each in found for node in each.expressions]
    now = datetime.now(UTC)
    todays = {now.date(), now.astimezone().date()}
    for day in todays | {each - timedelta(days=1) for each in todays}:
        if _has_day(text, day) and not any(_spells(node, day) for node in expressions):
            return True
    return False


def _is_clock(imported: Selectors) -> bool:
    for name, argument_count in pairwise(imported):
        if isinstance(argument_count, int):  # The first call decides.
            limit = _CLOCKS_BY_DEFAULT.get((str(imported[0]), str(name)), -1)
            return name in _CLOCKS or argument_count <= limit
    return False


def _has_day(text: str, day: date) -> bool:
    return (
        re.search(rf"(?<![0-9]){day:%Y}[-/._]?{day:%m}[-/._]?{day:%d}(?![0-9])", text) is not None
    )


def _spells(node: ast.AST, day: date) -> bool:
    """Whether an expression is like `"2027-03-01"`, `"1 March 2027"` or `date(2027, 3, 1)`."""
    if isinstance(node, ast.Constant):
        text = str(node.value)
        if _has_day(text, day) or f"{day:%d%m%Y}" in text or f"{day:%m%d%Y}" in text:
            return True
        values: set[object] = set(map(int, re.findall("[0-9]{1,9}", text)))
        if f"{day:%b}".lower() in text.lower():
            values.add(day.month)
    else:
        parts = ast.iter_child_nodes(node)
        operands = (each.value if isinstance(each, ast.keyword) else each for each in parts)
        values = {each.value for each in operands if isinstance(each, ast.Constant)}
    return {day.month, day.day} <= values and not values.isdisjoint({day.year, day.year % 100})
