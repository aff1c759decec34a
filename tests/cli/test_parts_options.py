"""Listed parts in job files, exports and edits."""

import re

import pytest

from tests.docs.pages import ROOT
from tocsin import Job
from tocsin._input.tree import Node
from tocsin._specs.job_data import patch
from tocsin._specs.job_diff import difference_lines
from tocsin._specs.job_documents import BadDocuments, read_documents, read_what_is_good
from tocsin._specs.job_variables import Variables
from tocsin._specs.job_words import document_of, dumped

URL = "url: 'https://a.example/{{part}}'"


def job(keys):
    return read_documents({"file": f"{{job: a, {keys}}}"})[0].job


@pytest.mark.parametrize(
    "keys",
    [
        "handler: h, parts: {listed: true}",
        "handler: h, parts_listed: true",
        "command: bill, parts_command: customers",
        f"{URL}, parts_url: /ids",
        f"{URL}, parts_url: 'https://b.example/ids', trusted_origins: 'https://b.example'",
        f"http: {{{URL}, parts_url: /ids}}",
    ],
)
def test_every_form_has_listed_parts_and_survives_export(keys):
    exported = dumped(document_of(job(keys)))
    assert job(keys).is_listed
    assert read_documents({"export": exported})[0].job == job(keys)
    assert not re.search("_list|payload", exported)


def test_a_job_object_takes_the_form_of_a_file():
    assert Job(name="a", handler="h", parts={"listed": True}).is_listed


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("command: a, parts_command: b, parts: 4", "parts and parts_command cannot be used"),
        ("handler: h, parts_listed: true, parts: 4", "parts and parts_listed cannot be used"),
        ("command: a, parts: {listed: true}", "listed parts need parts_command"),
        ("command: a, parts: {command: b}", "use parts_command"),
        ("command: a, parts_command: ' '", "parts_command: got ' '"),
        ("command: a, parts_command: '#!/bin/sh ls'", "only comments"),
        ("handler: h, parts_command: b", "parts_command needs command"),
        (f"{URL}, parts_url: 'https://b.example/'", "parts_url: .*trusted_origins"),
        (f"{URL}, parts_url: //b.example/", "parts_url: .*expected an http or https URL"),
    ],
)
def test_a_mistake_is_explained(keys, message):
    with pytest.raises(BadDocuments, match=message):
        job(keys)


@pytest.mark.parametrize(
    ("before", "edit", "after"),
    [
        ("command: a, parts: 4", {"parts_command": "b"}, "command: a, parts_command: b"),
        ("command: a, parts_command: b", {"command": "c"}, "command: c, parts_command: b"),
        ("command: a, parts_command: b", {"parts_command": None}, "command: a"),
        (f"{URL}, parts_url: /ids", {"parts_url": None, "parts": 2}, f"{URL}, parts: 2"),
        ("handler: h", {"parts_listed": True}, "handler: h, parts: {listed: true}"),
        ("handler: h, parts: {listed: true}", {"parts_listed": False}, "handler: h"),
    ],
)
def test_an_edit_keeps_the_parts_and_the_listing_consistent(before, edit, after):
    assert patch(edit).apply(job(before)) == job(after)


def test_an_edit_does_not_drop_a_listing_unasked():
    listed = job("command: a, parts_command: b")
    with pytest.raises(ValueError, match="--unset parts_command"):
        patch({"parts": None}).apply(listed)
    with pytest.raises(ValueError, match="need --parts-url"):
        patch({"url": "https://a.example/{{part}}"}).apply(listed)


def test_variables_and_differences():
    text = "job: a\ncommand: a\nparts_command: ids {{var.region}} $TOCSIN_NOMINAL_TIME"
    found = read_what_is_good({"file": text}, fill=Variables({"region": Node("eu", 1)}).fill)
    assert found.warnings == []
    assert difference_lines(job("command: a, parts_command: b"), found.good[0].job) == [
        "  - parts_command: b",
        "  + parts_command: ids eu $TOCSIN_NOMINAL_TIME",
    ]


def test_the_job_files_of_the_guide_have_listed_parts():
    page = (ROOT / "docs/guide/parts.md").read_text()
    listings = page.partition("## Split a run into parts")[0]
    texts = re.findall(r"(?s)```yaml\n(.*?)```", listings)
    assert len(texts) == 3
    for text in texts:
        found = read_what_is_good({"guide": text}, folders={"guide": "/srv"}, fill=Variables().fill)
        assert (found.faults, found.warnings) == ([], [])
        assert found.good[0].job.is_listed
