"""Each form of a file gives the same result, or the same error, in every file type."""

import json
from pathlib import Path

import pytest
import yaml

from tocsin import errors
from tocsin._input.documents import DocumentError, definitions
from tocsin._input.files import read_text
from tocsin._specs.access_file import read_access
from tocsin._specs.calendar_file import read_calendars
from tocsin._specs.job_documents import BadDocuments, read_documents
from tocsin._transport.cluster_file import endpoints
from tocsin_node import config

CLUSTER = """version: 1
cluster_id: test
data_dir: data
nodes: [{id: n1, raft: "127.0.0.1:7101", api: "127.0.0.1:7102"}]
leases: {default: 90s}
"""
READERS = {
    "job": (
        "job: a\ncommand: echo é 😀\ncron: 0 2 * * *\ntz: UTC\nlease: 90s\n",
        lambda path: [one.job for one in read_documents({"f": read_text(path, "a file")})],
    ),
    "calendar": (
        "name: a\ntime_zone: UTC\nweekly: [{days: MON-TUE, from: 09:00}]\ndates: 2040-01-02\n",
        lambda path: [one.calendar for one in read_calendars(read_text(path, "a file"))],
    ),
    "access": (
        "namespaces: {a: {queues: [a], max_jobs: 5}}\n",
        lambda path: read_access(read_text(path, "a file"), "f"),
    ),
    "node": (CLUSTER, lambda path: config.load(path, env={})),
    "client": (CLUSTER, endpoints),
}
ERRORS = (ValueError, BadDocuments, errors.ConfigError, config.ConfigError)
DOUBLING = "a0: &a0 x\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(40))
DEEPENING = "a0: &a0 x\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}]\n" for n in range(200))


def as_json(text, **options):
    return json.dumps(yaml.load(text, yaml.BaseLoader), **options)  # noqa: S506 - builds only text


FORMS = {
    "utf-8 mark": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "utf-16-be": lambda text: ("\ufeff" + text).encode("utf-16-be"),
    "utf-16 without a mark": lambda text: text.encode("utf-16-le"),
    "utf-32": lambda text: text.encode("utf-32"),
    "latin-1 comment": lambda text: b"# t\xe4glich\n" + text.encode(),
    "json with tabs": lambda text: as_json(text, indent="\t"),
    "compact json": lambda text: as_json(text, separators=(",", ":")),
    "merge": lambda text: f"x-base: &base {as_json(text)}\n<<: *base\n",
    "separators": lambda text: f"---\n{text}---\n",
}


@pytest.fixture
def read(tmp_path):
    def read(kind, content):
        path = tmp_path / "f.yaml"
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return READERS[kind][1](path)

    return read


@pytest.mark.parametrize("kind", READERS)
@pytest.mark.parametrize("form", FORMS)
def test_a_form_equals_the_clean_file(read, kind, form):
    clean = READERS[kind][0]
    assert read(kind, FORMS[form](clean)) == read(kind, clean)


@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [
        ("job", "90s", "1 min 30 s"),
        ("node", "90s", "PT1M30S"),
        ("job", "tz: UTC", "time-zone: utc"),
        ("job", "job:", "name:"),
        ("calendar", "time_zone: UTC", "tz: utc"),
        ("calendar", "09:00", "9:00"),
        ("calendar", "MON-TUE", "'mon, tue'"),
        ("calendar", "MON-TUE", "Monday to Tuesday"),
        ("calendar", "2040-01-02", "2040/1/2"),
        ("access", "max_jobs", "max-jobs"),
    ],
)
def test_a_spelling_equals_the_clean_file(read, kind, old, new):
    clean = READERS[kind][0]
    assert old in clean
    assert read(kind, clean.replace(old, new)) == read(kind, clean)


@pytest.mark.parametrize("kind", ["job", "calendar"])
def test_lists_equal_documents(read, kind):
    texts = [READERS[kind][0], READERS[kind][0].replace(": a\n", ": b\n")]
    first, second = read(kind, "---\n".join(texts))
    for form in ("[{},\t{}]", "- {}\n- {}\n", "{}\n---\n{}\n", "{}\n{}\n"):
        assert read(kind, form.format(*map(as_json, texts))) == [first, second]


def test_own_keys_win_over_merged_ones(read):
    (job,) = read(
        "job",
        """job: a
handler: h
schedules:
  - &berlin {cron: "0 2 * * *", tz: Europe/Berlin}
  - {cron: "0 14 * * *", <<: [*berlin, {tz: UTC}]}
""",
    )
    assert [(one.expr, one.time_zone) for one in job.schedules] == [
        ("0 2 * * *", "Europe/Berlin"),
        ("0 14 * * *", "Europe/Berlin"),
    ]


@pytest.mark.parametrize("kind", READERS)
@pytest.mark.parametrize(
    ("content", "message"),
    [
        *[
            (f"\nkey: {value}\n", r"quotes \(line 2\)")
            for value in (
                "*/5 * * * *",
                "@daily",
                "echo a: b",
                "{{x}}",
                "[ -f x ] && y",
                "!x",
                '"a" b',
            )
        ],
        ("a:\n\tb: c", r"tabs \(line 2\)"),
        ('{"a": 1\n"b": 2}', r"JSON.*line 2"),
        (b"\na: \xe4", r"not UTF-8.*line 2"),
        (b"\n\xe4: a", r"not UTF-8.*line 2"),
        (b'{"a":\n"\xe4"}', r"not UTF-8.*line 2"),
        (b"a: '#\xe4'", "not UTF-8"),
        ("a: b".encode("utf-16")[:-1], "invalid UTF-16"),
        ("a: b\nc:\xa0d\n", r"non-breaking.*line 2"),
        ("a: &a [*a]", "expected an anchor"),
        ("a: " + "{a: " * 400, "nested too deeply"),
        ("[" * 50_000, "nested too deeply"),
        (DEEPENING, "nested too deeply"),
        (DOUBLING, "250,000 values"),
    ],
    ids=lambda value: repr(value[:24]),
)
def test_a_bad_file_names_the_cause(read, kind, content, message):
    with pytest.raises(ERRORS, match=message):
        read(kind, content)


@pytest.mark.parametrize("kind", ["job", "calendar", "access", "node"])
def test_an_unknown_key_has_its_line(read, kind):
    with pytest.raises(ERRORS, match=r"colour: .*\(line 3\)"):
        read(kind, "\n\ncolour: red\n" + READERS[kind][0])


@pytest.mark.parametrize("kind", ["node", "client"])
def test_an_endless_cluster_file_is_refused(kind):
    with pytest.raises(ERRORS, match="limit is 4 MiB"):
        READERS[kind][1](Path("/dev/zero"))


def test_an_empty_quota_does_not_mean_unlimited(read):
    with pytest.raises(ERRORS, match="max_jobs: got ''"):
        read("access", "namespaces: {a: {max_jobs: }}")


def test_aliases_are_bounded_across_definitions():
    text = "- &a [" + "1," * 1_000 + "]\n"
    assert len(list(definitions(text + "- *a\n" * 900))) == 901
    with pytest.raises(DocumentError, match="aliases expand too far"):
        list(definitions(text + "- *a\n" * 1_100))
