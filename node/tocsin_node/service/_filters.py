"""Parses list filters: space-separated `key=value` terms and time bounds, which must all match.

Example: `state=FAILED handler=report label.team=pay ended>=2026-11-29T07:00:00Z`

This is a subset of AIP-160. Terms are joined by AND, which may be written out, and do not nest.
Only times support comparisons other than `=`. A value with spaces needs double quotes. An unknown
term is rejected with a list of the allowed ones.
"""

import contextlib
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import TypeVar

from tocsin.params import ParamType, typed
from tocsin_node.admission import (
    CONCURRENCY_KEY,
    FILTER_CHARS_MAX,
    HANDLER,
    NAME_PART,
    Parent,
    Violations,
    job_name,
    run_name,
    shown,
)
from tocsin_node.admission.fields import CHILD_NAME, RUN_PART
from tocsin_node.admission.params import values_of
from tocsin_node.core.model import (
    FINAL_STATES,
    LISTING,
    SECOND_MS,
    Cause,
    Job,
    JobSpec,
    Origin,
    Run,
    RunProgress,
    RunState,
    ScopeLimits,
    namespace_of,
    new_run,
)
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.store.last_runs import dead_letter_count
from tocsin_node.core.store.state import State
from tocsin_node.planning.undone import newest_result
from tocsin_node.service import _run_input
from tocsin_node.service._problem import Kind

LABEL = "label."
PARAM = "param."
# The filter that matches everything. Calls that cancel or retry by filter need it to select all
# runs, because they treat an empty filter as a mistake.
ALL = "*"

_TERM = re.compile(r"([a-z_]+)(<=|>=|=|<|>)(.*)", re.DOTALL)
_WORDS = re.compile(r'(?:[^\s"]|"[^"]*")+')
_INSTANT = re.compile(
    r"\d{4}-\d{2}-\d{2}(?:T\d{2}:\d{2}(?::\d{2}(?:\.\d{1,6})?)?(?:Z|[+-]\d{2}:\d{2}))?"
)

_T = TypeVar("_T")
_COMPARE: Mapping[str, Callable[[int, int], bool]] = {
    "<": lambda found, bound: found < bound,
    "<=": lambda found, bound: found <= bound,
    ">": lambda found, bound: found > bound,
    ">=": lambda found, bound: found >= bound,
}
# The time fields of a run, by filter key. Each gives None if the run has no such time.
_TIMES: Mapping[str, Callable[[Run], int | None]] = {
    "created": lambda run: run.create_time_ms,
    "due": lambda run: run.due_time_ms,
    "nominal": lambda run: period.nominal_time_ms if (period := run.origin.period) else None,
    "ended": lambda run: run.end_time_ms if run.state in FINAL_STATES else None,
    "snoozed": lambda run: (
        each.first_time_ms if (each := run.stage.snoozes) and not run.end_index else None
    ),
}
_CHILD_KEYS = frozenset({"child", "parent", "part", "host"})
_RUN_KEYS = frozenset(
    {
        *("state", "cause", "job", "namespace", "queue", "handler", LABEL, PARAM, "key", "text"),
        *("search", "started", "delivery", "sort", *_TIMES, *_CHILD_KEYS),
    }
)
_UNFINISHED = frozenset(str(state) for state in RunState if state not in FINAL_STATES)

RunTest = Callable[[Run, JobSpec], bool]
JobTest = Callable[[Job, State], bool]
QueueTest = Callable[[ScopeLimits | None], bool]

RUN_TERMS = (
    "state=, cause=, job=, namespace=, queue=, handler=, label.{key}=, param.{name}=, key=, text=, "
    "search=, nominal, started, delivery or snoozed with =true or =false, parent=, part=, host=, "
    "child=true, false or any, and created, due, nominal, ended or snoozed with <, <=, > or >= and "
    "a time such as 2026-11-29T07:00:00Z"
)
JOB_TERMS = (
    "job=, namespace=, queue=, handler=, key=, problem=, result=, calendar=, label.{key}=, and "
    "paused, finished, dead_letters or subscription with =true or =false"
)

QUEUE_TERMS = "paused or limited with =true or =false"
_NAME_EXAMPLES = {
    "job": "job=billing/report, or namespace=billing for all of its jobs",
    "namespace": "namespace=billing",
    "queue": "queue=reports",
}


@dataclass(frozen=True, slots=True)
class RunFilter:
    tests: tuple[RunTest, ...] = ()
    with_children: bool = False  # child runs match only if the filter has a term about children
    parent: str = ""  # a run's name; if set, only the children of that run match
    reads_params: bool = False
    general_tests: tuple[RunTest, ...] = ()  # those that need only a run's job, cause and state
    key: str = ""  # if set, only runs with this key of a trigger match
    terms: tuple[Term, ...] = ()
    by_due: bool = False  # a list has only timers, the next one first

    @property
    def job(self) -> str:
        """If not empty, only the runs of this job match."""
        return next((full_job_name(each.value) for each in self.terms if each.key == "job"), "")

    @property
    def only_snoozed(self) -> bool:
        """Whether only unfinished runs that have snoozed can match."""
        return any(term.key == "snoozed" and term.value != "false" for term in self.terms)

    @property
    def only_started(self) -> bool:
        return Term("started", "=", "true") in self.terms

    def may_match_dropped(self, job: Job) -> bool:
        """Whether a failed triggered run of a job could have matched before it was dropped."""
        origin = Origin(Cause.TRIGGER, None, 0, 0, 0)
        run = new_run(job, job.name, origin, RunProgress(0, RunState.FAILED))
        return not self.with_children and all(
            test(run, job.template) for test in self.general_tests
        )

    def matches(self, run: Run, spec: JobSpec) -> bool:
        if run.origin.child is not None and not self.with_children:
            return False
        return all(test(run, spec) for test in self.tests)

    def narrowed(self, runs: list[Run]) -> list[Run]:
        """The runs that pass the tests. It is much faster than calling `matches` for each."""
        for test in self.tests:
            runs = [run for run in runs if test(run, run.template)]
        return runs


@dataclass(frozen=True, slots=True)
class JobFilter:
    """A job must match the tests, and have an urgent problem of each kind in `problems`."""

    tests: tuple[JobTest, ...] = ()
    problems: tuple[Kind, ...] = ()

    def matches(self, job: Job, state: State) -> bool:
        for test in self.tests:  # noqa: SIM110 - twice as fast as `all`, and a list tests every job
            if not test(job, state):
                return False
        return True


@dataclass(frozen=True, slots=True)
class Term:
    key: str  # for `label.team=pay`, this is "label." and `label` is "team"
    operator: str
    value: str
    label: str = ""

    def __str__(self) -> str:
        return f"{self.key}{self.label}{self.operator}{self.value}"


_BY_DUE = Term("sort", "=", "due")
# The values with which these keys can match a timer.
_OF_TIMERS = {"state": ("PENDING",), "cause": ("TRIGGER",), "parent": (), "ended": ()}


def sorts_by_due(text: str) -> bool:
    return _BY_DUE in _terms(text, Violations(), RUN_TERMS)


def is_run_term(word: str) -> bool:
    """Whether a word has the key of a term about runs. Its value may still be invalid."""
    term = _term(word)
    return term is not None and term.key in _RUN_KEYS


def run_filter(
    text: str,
    faults: Violations,
    *,
    is_export: bool = False,
    is_list: bool = False,
    operates: Callable[[str], bool] = lambda job: False,
) -> RunFilter:
    """Parses a filter of runs. `RUN_TERMS` lists the allowed terms.

    Args:
        is_list: allows `sort=due`.
        operates: whether the caller may see the parameters of a job's runs. A `param.` term matches
            only the runs of such jobs, so a filter cannot be used to guess a hidden value.
    """
    tests, with_children, parent = [], False, ""
    words: dict[str, set[str]] = {"text": set(), "search": set()}
    terms = _terms(text, faults, RUN_TERMS)
    if by_due := is_list and _BY_DUE in terms:
        terms = [each for each in terms if each != _BY_DUE]
        for term in terms:
            if term.value not in _OF_TIMERS.get(term.key, (term.value,)):
                faults.add("filter", f"got {shown(str(term))}, but sort=due lists only timers")
    general, key = [], ""
    for term in terms:
        if term.key in _CHILD_KEYS or (term.key, term.value) == ("cause", Cause.CHILD):
            with_children = True
        if is_export and term.key == "state" and term.value in _UNFINISHED:
            faults.add("filter", f"got {shown(str(term))}, but an export has only finished runs")
        if term.key == "parent":
            parent = run_name(term.value, "filter", Violations())
        if term.key in words and term.operator == "=" and term.value:
            words[term.key].add(term.value.casefold())
        elif term.key == "key" and term.operator == "=" and term.value:
            key = term.value.replace('""', '"')
            tests.append(_key_test(key, operates))
        elif term.key == PARAM:
            tests.append(_param_test(term, operates))
        elif (test := _run_test(term, faults)) is not None:
            tests.append(test)
            if term.key in ("job", "namespace", "queue", "handler", "cause", "state", LABEL):
                general.append(test)
    for name, own in words.items():
        if own:
            tests.append(_text_test(tuple(own), operates, with_content=name == "search"))
    reads_params = any(each.key == PARAM for each in terms)
    return RunFilter(
        tuple(tests),
        with_children,
        parent,
        reads_params,
        tuple(general),
        key=key,
        terms=tuple(terms),
        by_due=by_due,
    )


def holds_run(state: State, parent: Parent, run: Run) -> bool:
    """Whether a list, export, watch or bulk change that is limited to `parent` includes a run."""
    return parent.holds(run.job) and not (
        parent.hides_earlier and offboarding.is_earlier(state, run)
    )


def runs_of_job(state: State, job: str, wanted: RunFilter) -> list[str]:
    """Returns the names of a job's runs, oldest first, then of its child runs if `wanted` asks."""
    if wanted.key:
        return state.keyed.names(job, wanted.key)
    own = state.run_indexes.get(job)
    if own is None:
        return []
    return [*own.runs, *(own.children.runs if wanted.with_children and own.children else ())]


def job_filter(text: str, faults: Violations) -> JobFilter:
    """Parses a filter of jobs; see `JOB_TERMS`."""
    tests, problems = [], []
    for term in _terms(text, faults, JOB_TERMS):
        if term.key == "problem" and term.operator == "=":
            problems.append(_word(term, {str(kind): kind for kind in Kind}, faults))
        else:
            tests.append(_job_test(term, faults))
    return JobFilter(tuple(filter(None, tests)), tuple(filter(None, problems)))


def queue_filter(text: str, faults: Violations) -> QueueTest:
    """Parses a filter of queues and namespaces by their stored limits; see `QUEUE_TERMS`."""
    wanted: list[tuple[QueueTest, bool]] = []
    for term in _terms(text, faults, QUEUE_TERMS):
        flag = _QUEUE_FLAGS.get(term.key)
        if flag is None or term.operator != "=" or term.value not in ("true", "false"):
            _unknown(str(term), QUEUE_TERMS, faults)
        else:
            wanted.append((flag, term.value == "true"))
    return lambda gate: all(flag(gate) is value for flag, value in wanted)


def _text_test(
    words: tuple[str, ...], operates: Callable[[str], bool], *, with_content: bool
) -> RunTest:
    """Returns the test for `text=` terms, or with a run's input and last error, for `search=`.

    They are separate terms, because a filter can select runs to cancel. For a caller with only the
    viewer role they are the same, so that no search reveals what is hidden.
    """

    def test(run: Run, spec: JobSpec) -> bool:
        stage = run.stage
        kind = stage.attempts[-1].error_kind if stage.attempts else ""
        text = " ".join(sum(spec.labels, (run.name, spec.description, stage.state, kind)))
        if run.origin.key and operates(run.job):
            text += f" {run.origin.key}"
        if with_content and operates(run.job):
            error = stage.attempts[-1].error_message if stage.attempts else ""
            text += f" {_run_input.searched(run)} {error}"
        text = text.casefold()
        return words[0] in text and all(map(text.__contains__, words))

    return test


def _run_test(term: Term, faults: Violations) -> RunTest | None:
    key, value = term.key, term.value
    if key in _CHILD_KEYS:
        return _child_test(term, faults)
    if (key, term.operator) == ("snoozed", "=") and value in ("true", "false"):
        return lambda run, spec: run.is_snoozed is (value == "true")
    if (key, term.operator) == ("started", "=") and value in ("true", "false"):
        return lambda run, spec: has_started(run) is (value == "true")
    if (key, term.operator) == ("nominal", "=") and value in ("true", "false"):
        return lambda run, spec: (run.origin.period is not None) is (value == "true")
    if key in _TIMES:
        return _time_test(term, faults)
    if key == "state" and term.operator == "=":
        state = _word(term, {str(state): state for state in RunState}, faults)
        return None if state is None else lambda run, spec: run.state is state
    if key == "cause" and term.operator == "=":
        cause = _word(term, {str(cause): cause for cause in Cause}, faults)
        return None if cause is None else lambda run, spec: run.cause is cause
    if key == LABEL:
        return lambda run, spec: (term.label, value) in spec.labels
    if term.operator == "=":
        if key == "delivery" and value in ("true", "false"):
            return lambda run, spec: (spec.notify is not None) is (value == "true")
        if key == "job" and (name := full_job_name(value)):
            return lambda run, spec: run.job == name
        if key == "namespace" and NAME_PART.fullmatch(value):
            return lambda run, spec: namespace_of(run.job) == value
        if key == "queue" and NAME_PART.fullmatch(value):
            return lambda run, spec: spec.queue == value
        if key == "handler" and HANDLER.fullmatch(value):
            return lambda run, spec: spec.handler == value
        if key == "handler" and value.endswith("*") and HANDLER.fullmatch(value[:-1]):
            return lambda run, spec: spec.handler.startswith(value[:-1])
    _unknown(str(term), _allowed(term, RUN_TERMS), faults)
    return None


def has_started(run: Run) -> bool:
    """Whether a run has been given to a worker, or has children, and is not pending again."""
    family = run.stage.family
    was_assigned = not run.is_unassigned if family is None else family.created > 0
    return was_assigned and run.state is not RunState.PENDING


def _key_test(key: str, operates: Callable[[str], bool]) -> RunTest:
    return lambda run, spec: run.origin.key == key and operates(run.job)


def _param_test(term: Term, operates: Callable[[str], bool]) -> RunTest:
    """Returns the test for a `param.` term. It compares typed values, so 1.50 matches 1.5."""
    wanted: dict[str, object] = {}
    for kind in ParamType:
        with contextlib.suppress(ValueError):
            wanted[kind] = typed(kind, term.value)

    def test(run: Run, spec: JobSpec) -> bool:
        kind = next((each.type for each in spec.params if each.name == term.label), "")
        return (
            kind in wanted and operates(run.job) and values_of(run).get(term.label) == wanted[kind]
        )

    return test


def _child_test(term: Term, faults: Violations) -> RunTest | None:
    key, value = term.key, term.value
    if term.operator == "=":
        if key == "child" and value in ("true", "false", "any"):
            return lambda run, spec: value != ("true" if run.origin.child is None else "false")
        if key == "parent" and (name := run_name(value, "filter", Violations())):
            return lambda run, spec: (run.origin.child and run.origin.child.parent) == name
        if key == "part" and (CHILD_NAME.fullmatch(value) or value == LISTING):
            return lambda run, spec: run.part_name == value
        if key == "host" and CHILD_NAME.fullmatch(value):
            return lambda run, spec: (run.origin.child and run.origin.child.host) == value
    _unknown(str(term), RUN_TERMS, faults)
    return None


def _time_test(term: Term, faults: Violations) -> RunTest | None:
    time_of, bound_ms = _TIMES[term.key], instant_ms(term.value)
    if bound_ms is None or term.operator not in _COMPARE:
        allowed = f"{term.key} with <, <=, > or >= and a time such as 2026-11-29T07:00:00Z"
        _unknown(str(term), allowed, faults)
        return None
    holds, bound = _COMPARE[term.operator], bound_ms

    def test(run: Run, spec: JobSpec) -> bool:
        found_ms = time_of(run)
        return found_ms is not None and holds(found_ms, bound)

    return test


def _job_test(term: Term, faults: Violations) -> JobTest | None:
    key, value = term.key, term.value
    if key == LABEL:
        return lambda job, state: (term.label, value) in job.template.labels
    if key == "result" and term.operator == "=":
        ended = {str(state): state for state in RunState if state in FINAL_STATES}
        result = _word(term, ended, faults)
        return lambda job, state: (
            (last := newest_result(state, job.name)) is not None and last.state is result
        )
    if term.operator == "=":
        if value in ("true", "false") and key in _JOB_FLAGS:
            flag, wanted = _JOB_FLAGS[key], value == "true"
            return lambda job, state: flag(job, state) is wanted
        if key == "job" and (name := full_job_name(value)):
            return lambda job, state: job.name == name
        if key == "namespace" and NAME_PART.fullmatch(value):
            return lambda job, state: namespace_of(job.name) == value
        if key == "queue" and NAME_PART.fullmatch(value):
            return lambda job, state: job.template.queue == value
        if key == "handler" and HANDLER.fullmatch(value):
            return lambda job, state: job.template.handler == value
        if key == "handler" and value.endswith("*") and HANDLER.fullmatch(value[:-1]):
            return lambda job, state: job.template.handler.startswith(value[:-1])
        if key == "calendar" and (name := full_job_name(value)):
            return lambda job, state: name in job.template.exclusions
        if key == "key" and CONCURRENCY_KEY.fullmatch(value):
            return lambda job, state: job.template.concurrency_key == value
    _unknown(str(term), _allowed(term, JOB_TERMS), faults)
    return None


_JOB_FLAGS: Mapping[str, JobTest] = {
    "paused": lambda job, state: job.paused,
    "subscription": lambda job, state: job.template.notify is not None,
    "finished": lambda job, state: job.finished,
    "dead_letters": lambda job, state: dead_letter_count(state, job.name) > 0,
}


_QUEUE_FLAGS: Mapping[str, QueueTest] = {
    "paused": lambda gate: gate is not None and gate.paused,
    "limited": lambda gate: gate is not None and bool(gate.max_held or gate.rate_runs),
}


def _terms(text: str, faults: Violations, allowed: str) -> list[Term]:
    if len(text) > FILTER_CHARS_MAX:
        faults.add("filter", f"got {len(text)} characters, allowed: at most {FILTER_CHARS_MAX}")
        return []
    if text.strip() == ALL:
        return []
    if text.count('"') % 2:
        _unknown(text, "an even number of double quotes", faults)
        return []
    terms: list[Term] = []
    for word in _WORDS.findall(text):
        if word == "AND":
            continue
        term = _term(word)
        if term is None:
            _unknown(word, allowed, faults)
        else:
            terms.append(term)
    return terms


def _term(word: str) -> Term | None:
    for prefix in (LABEL, PARAM):
        if word.startswith(prefix):
            # A label key may contain `<` and `>`, so split only at `=`.
            key, equals, value = word.removeprefix(prefix).partition("=")
            return Term(prefix, "=", _unquoted(value), key) if key and equals else None
    match = _TERM.fullmatch(word)
    return None if match is None else Term(match[1], match[2], _unquoted(match[3]))


def _unquoted(value: str) -> str:
    return value[1:-1] if len(value) > 1 and value[0] == value[-1] == '"' else value


def in_namespace(text: str, namespace: str) -> str:
    """Puts the bare names of a filter's jobs, calendars and runs in a namespace.

    Everything else stays as it is, including a term that is not valid.
    """

    def completed(word: re.Match[str]) -> str:
        term = _term(word[0])
        if term is None or term.operator != "=" or not _has_bare_name(term):
            return word[0]
        return f"{term.key}={namespace}/{term.value}"

    return text if len(text) > FILTER_CHARS_MAX else _WORDS.sub(completed, text)


def _has_bare_name(term: Term) -> bool:
    if term.key == "parent":
        job, _, run = term.value.partition("/")
        return bool(NAME_PART.fullmatch(job) and RUN_PART.fullmatch(run))
    return term.key in ("job", "calendar") and bool(NAME_PART.fullmatch(term.value))


def full_job_name(value: str) -> str:
    """The full job name, or "" if the value is not a valid one."""
    return job_name(value, "filter", Violations())


def instant_ms(text: str) -> int | None:
    """Parses a time to UTC milliseconds, or returns None. A date means midnight UTC."""
    if not _INSTANT.fullmatch(text):
        return None
    try:
        if "T" in text:
            at = datetime.fromisoformat(text)
        else:
            at = datetime.combine(date.fromisoformat(text), datetime.min.time(), UTC)
        return round(at.timestamp() * SECOND_MS)
    except ValueError, OverflowError:
        return None


def _word(term: Term, words: Mapping[str, _T], faults: Violations) -> _T | None:
    if term.value not in words:
        _unknown(str(term), ", ".join(f"{term.key}={word}" for word in words), faults)
    return words.get(term.value)


def _allowed(term: Term, terms: str) -> str:
    """What to write instead of a refused term. A list of keys does not help with a bad name."""
    if term.key == _BY_DUE.key:
        return "sort=due, and only to list runs"
    example = _NAME_EXAMPLES.get(term.key)
    return f"one exact name, such as {example}" if example else terms


def _unknown(term: str, allowed: str, faults: Violations) -> None:
    faults.add("filter", f"got {shown(term)}, allowed: {allowed}")
