"""Job files: one job per document or list item, with the options of `tocsin job create`.

    job: billing/report
    schedules:
      - {cron: "30 2 * * *", tz: Europe/Berlin}
      - {every: 6h}
    handler: report
    args: {region: eu, pages: 3}
    max_attempts: 5
    after: [billing/import]
    labels: {team: pay}

Each value is parsed by the command-line option of the same name, so both accept the same text.
Numbers, true, false and null have their JSON meaning only in `args`, `params`, `http` and
`kubernetes`, unless quoted. All faults of all documents are found before anything is sent.
"""

import base64
import json
import math
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tocsin import _scripts
from tocsin._input.documents import DocumentError, Parsed, definitions
from tocsin._input.files import MIB
from tocsin._input.numbers import InexactNumber, exact_float
from tocsin._input.tree import FAULTS_MAX, NO_VALUE, Fault, Node, join, known_keys, shown
from tocsin._mistakes import Mistake
from tocsin._specs import job_params
from tocsin._specs.errors import SpecError
from tocsin._specs.job_builder import build_job, interval_warnings, schedules_of
from tocsin._specs.job_fields import FIELDS, SCHEDULE_FIELDS, Field
from tocsin._specs.job_guesses import GUESSES, TEXT_ADVICE
from tocsin._specs.relative_times import RelativeTime
from tocsin._specs.values import Compound, Options, Pairs
from tocsin.types import Job, Need
from tocsin.workers.http_payload import HANDLER as HTTP_HANDLER
from tocsin.workers.http_payload import HttpPayload, HttpPayloadError
from tocsin.workers.kubernetes_payload import HANDLER as KUBERNETES_HANDLER
from tocsin.workers.kubernetes_payload import KubernetesPayloadError, template_bytes

FILE_BYTES_MAX = 64 * MIB

_JSON_KEYS = ("args", "http", "kubernetes")
_PAYLOAD_KEYS = ("args", "payload_base64")
# The keys that are not options of `tocsin job create`, each with its value and description.
FILE_KEYS = {
    "job": (
        "name",
        "Required. `namespace/job`, or a bare name in `default` or your team's namespace.",
    ),
    "schedules": ("list of mappings", "Several schedules, each with its own schedule keys."),
    "args": ("mapping", "Keyword arguments for `handler`, sent as JSON."),
    "http": ("mapping", "A whole HTTP request, instead of `url` and its keys."),
    "kubernetes": ("mapping", "A pod template, run by `tocsin worker kubernetes`."),
    "payload_base64": ("text", "A binary payload for `handler`, in Base64."),
}
_FIELDS = {field.key: field for field in FIELDS}
_SCHEDULE_FIELDS = {field.key: field for field in SCHEDULE_FIELDS}
KEYS = frozenset({*FILE_KEYS, *_FIELDS})
_UNSET_OPTIONS = {field.key: field.unset for field in FIELDS}
_SCHEDULE_KINDS = ("cron", "every_local", "every", "at")  # in the order of `schedules_of`
# The keys that can set each field that the cluster names in its errors.
_KEYS_BY_API_FIELD = {field.attribute: (field.key,) for field in FIELDS if field.attribute} | {
    "payload": ("payload", *_PAYLOAD_KEYS, "http", "kubernetes", "command", "url"),
    "start_time": ("start",),
    "end_time": ("end",),
}
_API_PATH = re.compile(r"\bjob\.(?:schedules\[(\d+)\]\.?)?([\w.]*)(\[[^:]*)?")
_PATH_IN_MESSAGE = re.compile(f"{_API_PATH.pattern}(?=: )")
_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
_NOT_FINITE = re.compile(r"NaN|[+-]?Infinity|[+-]?\.(?i:inf|nan)")
_WORDS = {"true": True, "false": False, "null": None, "~": None, "": None}
# Words that other YAML readers, or Python, take for a boolean or null. Here they are text.
_LOOKALIKES = {
    written: meant
    for meant, words in {
        "true": "true yes on",
        "false": "false no off",
        "null": "null None",
    }.items()
    for word in words.split()
    for written in (word, word.capitalize(), word.upper())
}


@dataclass(frozen=True)
class Document:
    """One job of a file; `where` names it in messages.

    Attributes:
        mistakes: The warnings about its source that can refuse a deploy; see _deploy/mistakes.py.
    """

    where: str
    job: Job
    node: Node
    mistakes: tuple[Fault, ...] = ()

    @property
    def name(self) -> str:
        """Full name of the job."""
        return full_name(self.job.name)

    def mistake_warnings(self) -> list[str]:
        """Its mistakes, for a command that does not refuse them."""
        return [f"{self.where}: {each}" for each in self.mistakes]

    def explain(self, message: str) -> str:
        """Replaces the API paths in an error from the cluster with the file's keys and lines."""

        def written(match: re.Match[str]) -> str:
            path, line = self.place_of(match[0])
            return f"line {line}, {path}"

        return _PATH_IN_MESSAGE.sub(written, message)

    def place_of(self, api_path: str) -> tuple[str, int]:
        """The file's key and line for the path of a field in the API. Line 0 if it has none."""
        if (match := _API_PATH.fullmatch(api_path)) is None:
            return api_path.removeprefix("job."), 0
        parent, kind = "", ""
        schedules = list(_schedule_paths(self.node, ""))
        if match[1] and int(match[1]) < len(schedules):
            parent, kind = schedules[int(match[1])]
        keys = _KEYS_BY_API_FIELD.get(match[2], (match[2],))
        for key in (kind,) if kind and match[2] in _SCHEDULE_KINDS else (*keys, kind):
            path, node = self.node.find(join(parent, key) + (match[3] or ""))
            if key and node is not self.node.find(parent)[1]:
                return path, node.line
        return keys[0], self.node.line


def _schedule_paths(node: Node, path: str) -> Iterator[tuple[str, str]]:
    """For each schedule of a job, the path of its mapping and its key there."""
    for key in (*_SCHEDULE_KINDS, "schedules"):
        _, found = node.find(key)
        if found is node or found.tree() is None:
            continue
        for index, item in enumerate(found.value if isinstance(found.value, list) else [found]):
            if key == "schedules":
                yield from _schedule_paths(item, join(key, index))
            else:
                yield path, join(key, index)


class BadDocuments(Exception):
    """All the errors found in a set of job files."""

    def __init__(self, faults: list[Fault]) -> None:
        super().__init__("; ".join(str(fault) for fault in faults))
        self.faults = faults

    def format_message(self) -> str:
        if len(self.faults) == 1:
            return str(self.faults[0])
        lines = [f"  {fault}" for fault in self.faults]
        return "\n".join([f"{len(lines)} errors", *lines])


@dataclass(frozen=True)
class Documents:
    """The valid documents of some job files, and the errors in the rest.

    Attributes:
        names: full names of all jobs, including the invalid ones.
    """

    good: list[Document]
    names: frozenset[str]
    faults: list[Fault]
    warnings: list[Fault]


def read_documents(texts: Mapping[str, str]) -> list[Document]:
    """Reads the jobs in `texts`, which maps file names to contents.

    Raises:
        BadDocuments: with every fault of every document.
    """
    found = read_what_is_good(texts)
    if found.faults:
        raise BadDocuments(found.faults)
    return found.good


def read_what_is_good(
    texts: Mapping[str, str],
    progress: Callable[[], None] = lambda: None,
    *,
    folders: Mapping[str, str] | None = None,
    default_cwd: str = "",
    fill: Callable[[Parsed], Parsed] = lambda parsed: parsed,
) -> Documents:
    """Reads the jobs of files, given by name. Calls `progress` after each job.

    Args:
        folders: By file name, the absolute path that a relative `cwd` starts from.
        default_cwd: The `cwd` of commands that have none.
        fill: Replaces the variables in a definition.
    """
    faults: list[Fault] = []
    warnings: list[Fault] = []
    documents: list[Document] = []
    seen: dict[str, str] = {}
    for source, where, written in _definitions(texts, faults, warnings):
        parsed = fill(written)
        folder = (folders or {}).get(source, "")
        job = None if parsed.faults else job_from(parsed, folder, default_cwd)
        faults += _located(parsed.faults, parsed.node, where)
        mistakes, doubts = split_warnings(job, parsed.warnings) if job else ((), parsed.warnings)
        warnings += _located(doubts, parsed.node, where)
        if len(faults) > FAULTS_MAX:
            faults[FAULTS_MAX:] = [Fault(where, f"stopped at the limit of {FAULTS_MAX} errors")]
            return Documents([], frozenset(), faults, [])
        progress()
        full = full_name(_name_in(parsed.node) if job is None else job.name)
        if job is not None and full in seen:
            message = f"job {full} is already defined in {seen[full]}"
            faults.append(Fault(where, message, parsed.node.line))
            continue
        seen.setdefault(full, where)
        if job is not None:
            located = tuple(map(parsed.node.locate, mistakes[:FAULTS_MAX]))
            documents.append(Document(f"{where} ({full})", job, parsed.node, located))
    if not documents and not faults:
        faults.append(Fault(", ".join(texts), "no job definitions found"))
    _, circular = _layered(documents)
    faults.extend(_cycles(circular))
    good = [document for document in documents if document.name not in circular]
    return Documents(good, frozenset(seen), faults, warnings)


def split_warnings(job: Job, warnings: Sequence[Fault]) -> tuple[tuple[Fault, ...], list[Fault]]:
    """A job's mistakes, except those that it calls intended, and its other warnings."""
    mistakes = (each for each in warnings if each.mistake)
    unintended = (each for each in mistakes if not Mistake(each.mistake).is_intended(job.labels))
    return tuple(unintended), [each for each in warnings if not each.mistake]


def _name_in(node: Node) -> str:
    """The job name in an invalid document, or empty if it is missing or not text."""
    name = node.find("job")[1].value
    return name if isinstance(name, str) else ""


def layers(documents: Sequence[Document]) -> list[list[Document]]:
    """Sorts documents topologically: each is in a later list than the jobs it depends on."""
    found, circular = _layered(documents)
    assert not circular, "documents are read without cycles"
    return found


def cycles(documents: Sequence[Document]) -> list[Fault]:
    """A fault for each dependency cycle among the documents."""
    return list(_cycles(_layered(documents)[1]))


def full_name(name: str) -> str:
    """The name of a job with its namespace."""
    return name if "/" in name else f"default/{name}"


def namespace_of(name: str) -> str:
    """The namespace in a job's full name."""
    return name.partition("/")[0]


def comes_after(job: Job) -> list[str]:
    """Full names of the jobs that a job runs after, then of those that it needs."""
    after = [full_name(each if isinstance(each, str) else each.job) for each in job.after]
    return after + [need.job for need in full_needs(job)]


def full_needs(job: Job) -> tuple[Need, ...]:
    """A job's needs with full names, as the cluster stores them."""
    namespace = full_name(job.name).partition("/")[0]
    needs = (Need(each) if isinstance(each, str) else each for each in job.needs)
    return tuple(
        each if "/" in each.job else replace(each, job=f"{namespace}/{each.job}") for each in needs
    )


def _layered(documents: Sequence[Document]) -> tuple[list[list[Document]], dict[str, Document]]:
    """The dependency layers, and by name the documents that are in or depend on a cycle."""
    waiting = {document.name: document for document in documents}
    missing = {
        name: {other for other in comes_after(document.job) if other in waiting}
        for name, document in waiting.items()
    }
    dependants: dict[str, list[str]] = {}
    for name, others in missing.items():
        for other in others:
            dependants.setdefault(other, []).append(name)
    found: list[list[Document]] = []
    ready = [name for name in waiting if not missing[name]]
    while ready:
        found.append([waiting.pop(name) for name in ready])
        following: list[str] = []
        for name in ready:
            for dependant in dependants.get(name, ()):
                missing[dependant].discard(name)
                if not missing[dependant]:
                    following.append(dependant)
        ready = following
    return found, waiting


def _cycles(circular: Mapping[str, Document]) -> Iterator[Fault]:
    """Yields a fault for each cycle found by following these jobs' dependencies."""
    seen: set[str] = set()
    for start in circular:
        path: list[str] = []
        name = start
        while name not in seen:
            seen.add(name)
            path.append(name)
            name = next(other for other in comes_after(circular[name].job) if other in circular)
        if name in path:
            cycle = [*path[path.index(name) :], name]
            yield Fault(circular[name].where, f"dependency cycle: {_chain(cycle)}", kind="cycle")


def _chain(names: Sequence[str]) -> str:
    return " after ".join(names)


def _definitions(
    texts: Mapping[str, str], faults: list[Fault], warnings: list[Fault]
) -> Iterator[tuple[str, str, Parsed]]:
    for source, text in texts.items():
        number = 0
        try:
            found = definitions(text, is_json=source.lower().endswith(".json"))
            for number, parsed in enumerate(found, start=1):
                yield source, f"{source}, document {number}", parsed
            if not number and len(texts) > 1:
                warnings.append(Fault(source, "the file defines no jobs"))
        except DocumentError as error:
            faults.append(replace(error.fault, path=source))


def _located(faults: Sequence[Fault], node: Node, where: str) -> Iterator[Fault]:
    for fault in map(node.locate, faults[: FAULTS_MAX + 1]):
        yield replace(fault, path=f"{where}, {fault.path}" if fault.path else where)


def job_from(
    parsed: Parsed,
    folder: str = "",
    default_cwd: str = "",
    default_zone: str | None = None,
    fields: Mapping[str, Field] = _FIELDS,
) -> Job | None:
    """Builds the job, or adds to `parsed.faults`."""
    node, faults = parsed.node, parsed.faults
    tree = node.tree()
    if not isinstance(tree, dict):
        faults.append(Fault("", f"got {shown(tree)}, expected the keys of a job"))
        return None
    reader = _Reader(faults, parsed.warnings)
    tree = known_keys(tree, KEYS, "", faults, GUESSES)
    name = tree.pop("job", None)
    if not isinstance(name, str):
        reader.fault("job", f"got {shown(name)}, expected the name of a job")
    so_far = len(faults)
    values = {key: _json_of(node, key, reader) for key in _JSON_KEYS if key in tree}
    is_json = len(faults) == so_far
    for path, value in _untyped(node, tree):
        _check_text(value, path, reader)
    for key in values:
        tree.pop(key)
    if "payload_base64" in tree:
        values["payload_base64"] = tree.pop("payload_base64")
    schedules = tree.get("schedules")
    declared = tree.pop("params") if tree.get("params") is not None else None
    options = reader.options(tree, fields, "")
    if declared is not None and (declared := _json_of(node, "params", reader)) is not None:
        options["params"] = job_params.read(declared, faults)
    cwd = options["cwd"] or default_cwd
    # Nothing expands ~ or $HOME, so they stay errors.
    if folder and options["command"] and cwd and not cwd.startswith(("/", "~", "$")):
        options["cwd"] = os.path.normpath(os.path.join(folder, cwd))
    if options["command"] and not options["shell"] and _scripts.is_imported(options["labels"]):
        has_line = _scripts.names_program(options["command"])
        options["shell"] = None if has_line else _scripts.PLAIN_SHELL
    each = _schedules(schedules, reader, default_zone)
    if is_json:
        _add_work(values, options, reader)
    if faults:
        return None
    assert isinstance(name, str), "it was found to be text"
    try:
        return build_job(name, options, default_zone, more_schedules=each)
    except (ValueError, TypeError) as error:
        faults.append(Fault("", with_keys(error)))
        return None


def options_from(parsed: Parsed, fields: Mapping[str, Field]) -> dict[str, Any]:
    """Parses a mapping of some of `fields`, which need not make a job. Raises BadDocuments."""
    tree = parsed.node.tree()
    assert isinstance(tree, dict), "the caller passes a mapping"
    options = _Reader(parsed.faults, parsed.warnings).options(tree, fields, "")
    if parsed.faults:
        raise BadDocuments(parsed.faults)
    return options


def _schedules(value: Any, reader: _Reader, default_zone: str | None) -> list[Any]:
    """Parses `schedules`. Each item has one of cron, every or at, and its own time zone."""
    if value is None:
        return []
    if not isinstance(value, list):
        reader.fault("schedules", f"got {shown(value)}, expected a list")
        return []
    made: list[Any] = []
    for index, item in enumerate(value):
        path = join("schedules", index)
        if not isinstance(item, dict):
            reader.fault(path, f"got {shown(item)}, expected one of cron, every or at")
            continue
        keys = known_keys(item, _SCHEDULE_FIELDS, path, reader.faults)
        if sum(key in keys for key in _SCHEDULE_KINDS) != 1:
            reader.fault(path, "expected exactly one of cron, every or at")
            continue
        options = reader.options(keys, _SCHEDULE_FIELDS, path)
        try:
            made.extend(schedules_of(options, default_zone))
        except ValueError as error:
            reader.fault(path, with_keys(error))
    return made


def _add_work(values: Mapping[str, Any], options: dict[str, Any], reader: _Reader) -> None:
    """`args`, `payload_base64`, `http` and `kubernetes` are other ways to set the payload."""
    for key in _PAYLOAD_KEYS:
        if key in values and options.get("payload") is not None:
            reader.fault(key, "give only one of payload, args and payload_base64")
        elif values.get(key) and (options.get("command") or options.get("url")):
            reader.fault(key, "needs a handler; it cannot be used with command or url")
        elif key == "args" and key in values:
            if isinstance(values[key], dict):
                options["payload"] = Job.json(**values[key])
                options["is_from_args"] = True  # so it is a valid JSON object
            else:
                reader.fault(key, "expected a mapping of handler arguments")
        elif key in values:
            try:
                options["payload"] = base64.b64decode(values[key], validate=True)
                options["skips_validation"] = True
            except (ValueError, TypeError) as error:
                reader.fault(key, f"expected bytes in base64: {error}")
    for key in ("http", "kubernetes"):
        if key not in values:
            continue
        others = ("handler", "command", "payload", "url")
        if any(options.get(other) for other in others) or options.get("payload") is not None:
            reader.fault(key, "cannot be used with handler, command, url or payload")
            return
        try:
            if key == "http":
                request = HttpPayload.from_json_bytes(json.dumps(values[key]).encode())
                options.update(handler=HTTP_HANDLER, payload=request.to_json_bytes())
                options["skips_validation"] = True
            else:
                options.update(handler=KUBERNETES_HANDLER, payload=template_bytes(values[key]))
        except (HttpPayloadError, KubernetesPayloadError, TypeError) as error:
            reader.fault(key, str(error))
            return


class _Reader:
    """Parses the fields of one document and collects its errors."""

    def __init__(self, faults: list[Fault], warnings: list[Fault]) -> None:
        self.faults = faults
        self._warnings = warnings

    def fault(self, path: str, message: str) -> None:
        self.faults.append(Fault(path, message))

    def warn(self, path: str, message: str, mistake: str = "") -> None:
        self._warnings.append(Fault(path, message, mistake=mistake))

    def options(
        self, tree: Mapping[str, Any], fields: Mapping[str, Field], path: str
    ) -> dict[str, Any]:
        """Parses the value of each option. An omitted option gets its `unset` value."""
        options = _UNSET_OPTIONS.copy()
        for key in filter(tree.__contains__, fields):
            if tree[key] is None:
                continue
            try:
                options[key] = _parsed(fields[key], tree[key])
            except ValueError as error:
                self.fault(join(path, key), str(error))
        for key, value in tree.items():
            if value is None or (
                value in ("", []) and key in _SCHEDULE_FIELDS and not options[key]
            ):
                self.warn(join(path, key), NO_VALUE)
        if tree.get("parts") in ("listed", "list", "true"):
            fix = "for a list that each run makes, write {listed: true}"
            message = f"this is one part named {tree['parts']}; {fix}"
            self.warn(join(path, "parts"), message, Mistake.FIXED_PARTS)
        for warning in interval_warnings(options):
            self.warn(join(path, "every"), with_keys(warning))
        return options


def _parsed(field: Field, value: Any) -> Any:
    if isinstance(field.kind, Compound):
        return field.kind.parse(value)
    if isinstance(field.kind, Pairs):
        if not isinstance(value, dict):
            # The value is not quoted, because it is often `NAME=secret`.
            found = "a list" if isinstance(value, list) else "one value"
            raise SpecError(f"got {found}, expected names and values, such as {{NAME: value}}")
        return {key: _parsed_item(field, item or "") for key, item in value.items()}
    if field.repeated:
        items = value if isinstance(value, list) else [value]
        return tuple(_parsed_item(field, item) for item in items)
    return _parsed_item(field, value)


def _parsed_item(field: Field, item: Any) -> Any:
    if isinstance(item, dict) and isinstance(field.kind, Options):
        item = field.kind.join(item)
    if not isinstance(item, str):
        advice = TEXT_ADVICE.get(field.key, "put the value in quotes")
        raise SpecError(f"got {shown(item)}, expected text; {advice}")
    found = field.kind.parse(item)
    if isinstance(found, RelativeTime):
        raise SpecError(
            f"{shown(item)} is not a time that stays the same when the file is applied again: "
            "write it like 2026-11-29T07:00:00Z, or use cron for a daily time"
        )
    return found


def _json_of(node: Node, key: str, reader: _Reader) -> Any:
    """The value of a key as JSON data, with unquoted numbers and booleans converted."""
    try:
        return _json_value(node.find(key)[1], key, reader)
    except ValueError as error:
        reader.fault(key, str(error))
        return None


def _json_value(node: Node, path: str, reader: _Reader) -> Any:
    if isinstance(node.value, dict):
        return {
            key: _json_value(value, join(path, key), reader) for key, value in node.value.items()
        }
    if isinstance(node.value, list):
        return [_json_value(item, join(path, n), reader) for n, item in enumerate(node.value)]
    text = node.value
    if not node.plain:
        return text
    if text in _WORDS:
        return _WORDS[text]
    if _NOT_FINITE.fullmatch(text):
        reader.warn(
            path, f"{text} is not a JSON number, so it is sent as text; quote or replace it"
        )
    if not _NUMBER.fullmatch(text):
        return text
    number = json.loads(text)
    if number in (math.inf, -math.inf):
        raise ValueError(f"{text} is too large for a number")
    try:
        return exact_float(text) if isinstance(number, float) else number
    except InexactNumber as error:
        raise ValueError(f"{error}; round it, or put it in quotes") from None


def _untyped(job: Node, keys: Collection[str]) -> Iterator[tuple[str, Node]]:
    """The values of a job, with their paths, whose type follows from how they are written.

    Args:
        keys: The keys that the job has, in their usual spelling.
    """
    for key in _JSON_KEYS:
        if key in keys:
            yield key, job.find(key)[1]
    params = job.find("params")[1].value if "params" in keys else None
    for name, param in params.items() if isinstance(params, dict) else ():
        path = join("params", name)
        if not isinstance(param.value, dict):
            yield path, param
        elif param.find("type")[1] is param:
            for key in ("default", "choices"):
                if (found := param.find(key)[1]) is not param:
                    yield join(path, key), found


def _check_text(node: Node, path: str, reader: _Reader) -> None:
    """Warns of each unquoted value that a handler or command would not get as it is written."""
    if not isinstance(node.value, str):
        items = node.value.items() if isinstance(node.value, dict) else enumerate(node.value)
        for key, item in items:
            _check_text(item, join(path, key), reader)
        return
    text = node.value
    if not node.plain or text in _WORDS:
        return
    if text == "None" and path.startswith("kubernetes"):
        return  # a value of `dnsPolicy`
    if meant := _LOOKALIKES.get(text):
        message = f"{text} is sent as text; write {meant}, or '{text}' to keep the text"
        # The other words are often meant as text, as NO is for Norway.
        reader.warn(path, message, Mistake.UNQUOTED if text.lower() in ("true", "false") else "")
    elif _NUMBER.fullmatch(text) and not text.isdecimal() and math.isfinite(float(text)):
        number = str(json.loads(text))
        if number != text.replace(".0e", "e"):  # YAML writers spell 1e+16 as 1.0e+16
            fix = f"write {shown(text)} to keep the text, or {number}"
            reader.warn(path, f"{text} is read as the number {number}; {fix}")


def with_keys(error: Exception | str) -> str:
    """An error message with command-line flags replaced by job file keys."""
    message = str(error)
    for field in FIELDS:
        message = re.sub(rf"{field.flag}(?![\w-])", field.key, message)
    return message
