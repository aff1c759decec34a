"""What the JavaScript worker reports for each kind of value that a handler returns."""

import json
import subprocess

import pytest

from tests.support.javascript import SOURCE, needs_node

pytestmark = needs_node

SCRIPT = """
const { returned } = require(process.argv[1]);
const { result, error, retryable, details } = returned(eval(`(${process.argv[2]})`));
console.log(JSON.stringify({ result: result?.toString(), error, retryable, ...details }));
"""


def report_of(expression):
    command = ["node", "-e", SCRIPT, SOURCE / "outcomes.js", expression]
    return json.loads(subprocess.check_output(command, timeout=60))


@pytest.mark.parametrize(
    "value",
    [
        "(function* () {})()",
        "(async function* () {})()",
        "[1, 2].map(async () => {})",
        "{ share: NaN, sent: new Map([['a', [Promise.resolve()]]]) }",
    ],
)
def test_unfinished_work_fails_without_a_retry(value):
    report = report_of(value)
    assert (report["error"]["kind"], report["retryable"]) == ("result-invalid", False)


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        ("new Map([['a', new Set([2n ** 64n])], [1, null]])", {"a": [2**64], "1": None}),
        ("{ at: new Date(0), none: undefined }", {"at": "1970-01-01T00:00:00.000Z"}),
        ("new (class { ready = 1; toJSON() { return this.ready; } })()", 1),
    ],
)
def test_a_value_is_converted(value, stored):
    assert json.loads(report_of(value)["result"]) == stored


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("{ share: NaN }", "NaN"),
        ("[-Infinity]", "-Infinity"),
        ("[new Date('never')]", "Invalid Date"),
        ("new Map([[{}, 1]])", "keys"),
        ("new Map([[1, 'a'], ['1', 'b']])", "keys"),
        ("[Object.assign(new Error('declined'), { code: 1 })]", "Error"),
        ("new Map([[1, 2]]).keys()", "Map Iterator"),
        ("((map) => map.set('self', map))(new Map())", "not JSON"),
    ],
)
def test_a_value_that_would_lose_data_is_not_stored(value, reason):
    report = report_of(value)
    assert report["result"] == ""
    assert reason in report["result_error"]
