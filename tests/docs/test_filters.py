"""The filter reference lists the terms that the node accepts, and no others."""

import re

import pytest

from tests.docs.pages import ROOT
from tocsin_node.admission import FILTER_CHARS_MAX, RequestError, Violations
from tocsin_node.core.model import Cause, RunState
from tocsin_node.service import _filters

PAGE = (ROOT / "docs/reference/filters.md").read_text()


@pytest.mark.parametrize(
    ("title", "parse", "allowed"),
    [
        ("Runs", _filters.run_filter, _filters.RUN_TERMS),
        ("Jobs", _filters.job_filter, _filters.JOB_TERMS),
        ("Queues", _filters.queue_filter, _filters.QUEUE_TERMS),
    ],
)
def test_terms(title, parse, allowed):
    section = PAGE.split(f"## {title}\n")[1].split("\n## ")[0]
    terms = re.findall(r"(?m)^\| `(.+?)` \|", section)
    faults = Violations()
    parse(" ".join(terms), faults)
    faults.refuse_if_any()
    keys = set(re.findall(r"\b[a-z_]+\b", re.sub("{.+?}", "", allowed)))
    keys -= {"a", "and", "any", "as", "false", "or", "such", "time", "true", "with"}
    assert {re.match(r"\w+", term)[0] for term in terms} == keys


def test_values_and_limit():
    assert [each for each in (*RunState, *Cause) if f"`{each}`" not in PAGE] == []
    assert f"{FILTER_CHARS_MAX:,} characters" in PAGE


@pytest.mark.parametrize("parse", [_filters.run_filter, _filters.job_filter])
@pytest.mark.parametrize("term", ["job=billing/*", "job=billing/", "namespace=b*", "queue=a,b"])
def test_a_bad_name_gets_examples_that_are_accepted(parse, term):
    faults = Violations()
    parse(term, faults)
    with pytest.raises(RequestError, match="one exact name, such as") as refused:
        faults.refuse_if_any()
    examples = re.findall(r"\w+=[\w/]+", str(refused.value).partition("such as")[2])
    assert examples[0].partition("=")[0] == term.partition("=")[0]
    faults = Violations()
    parse(" ".join(examples), faults)
    faults.refuse_if_any()
