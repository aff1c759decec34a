"""The field table gives options, job files, diff and export the same meaning."""

import click
import pytest
from click.testing import CliRunner

from tocsin import Job, RetryPolicy
from tocsin._specs import values
from tocsin._specs.job_builder import build_job
from tocsin._specs.job_documents import BadDocuments, read_documents
from tocsin._specs.job_fields import ATTRIBUTE_FIELDS, FIELDS
from tocsin._specs.job_words import document_of, dumped, words_of
from tocsin.cli.job._field_options import field_options


def from_options(*arguments):
    @click.command()
    @field_options(*FIELDS)
    def command(**options):
        return build_job("a", options)

    return (
        CliRunner()
        .invoke(command, arguments, standalone_mode=False, catch_exceptions=False)
        .return_value
    )


def reimported(job):
    (document,) = read_documents({"file": dumped(document_of(job))})
    return document.job


def sample(kind):
    if isinstance(kind, values.Number):
        return str(kind.minimum)
    if isinstance(kind, values.Choice):
        return kind.names[-1]
    if kind is values.PARAM:
        return "day"
    if kind is values.RATE:
        return "5/1s"
    return "k=v" if isinstance(kind, values.Pairs) or kind is values.HOSTS else "90s"


@pytest.mark.parametrize("field", ATTRIBUTE_FIELDS, ids=lambda field: field.key)
def test_an_option_shows_in_diff_and_survives_export(field):
    base = ["--handler", "h", "--exclude", "c", "--concurrency-key", "k"]
    value = [] if isinstance(field.kind, values.Flag) else [sample(field.kind)]
    job = from_options(*base, field.flag, *value)
    before, after = words_of(from_options(*base)), words_of(job)
    assert [key for key in after if after[key] != before[key]] == [field.key]
    assert reimported(job) == job


@pytest.mark.parametrize(
    "attributes",
    [{"labels": {"team": "-"}}, {"retry_policy": RetryPolicy(backoff_multiplier=1.23456789)}],
)
def test_export_keeps_exact_values(attributes):
    job = Job(name="a", handler="h", **attributes)
    assert reimported(job) == job


def test_export_does_not_treat_a_payload_as_a_file_name(tmp_path):
    file = tmp_path / "payload"
    file.write_text(f"@{file}")
    job = Job(name="a", handler="h", payload=file.read_bytes(), content_type="text/plain")
    assert "payload_base64" in document_of(job)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("priority: 10", "priority: got 10, expected a whole number from 0 to 9"),
        ("priority: 1.5", "priority: got '1.5', expected a whole number from 0 to 9"),
        ("retry_factor: nan", "retry_factor: got nan, expected a number from 1 to 100"),
        ("overlap: default", "overlap: 'default' is not one of"),
        ("after: b:never", "after: got 'b:never', expected JOB"),
        ("on_excluded: skip", "on_excluded needs exclude"),
    ],
)
def test_an_invalid_value_is_reported_with_its_key(line, message):
    with pytest.raises(BadDocuments, match=message):
        read_documents({"file": f"job: a\nhandler: h\n{line}"})
