"""The JavaScript worker masks what the Python worker does."""

import json
import os
import subprocess

import pytest

from tests.support import url_passwords
from tests.support.javascript import SOURCE, needs_node
from tocsin.worker._capture._environment import secret_values

pytestmark = needs_node

KEY = "Zq7made0up/3in4node+x"
SCRIPT = """
const { StreamMasker, mask } = require(process.argv[1]);
function inChunks(text, size) {
  const [data, masker, parts] = [Buffer.from(text), new StreamMasker(), []];
  for (let at = 0; at < data.length; at += size) {
    parts.push(masker.feed(data.subarray(at, at + size)));
  }
  return Buffer.concat([...parts, masker.flush()]).toString();
}
const { texts, sizes } = JSON.parse(require('node:fs').readFileSync(0, 'utf8'));
const results = texts.map((text) => [mask(text), ...sizes.map((size) => inChunks(text, size))]);
console.log(JSON.stringify(results));
"""


def masked(texts, sizes=(1, 2, 3, 7, 100), **env):
    """For each text, the distinct results of masking it whole and in chunks of these sizes."""
    done = subprocess.run(
        ["node", "-e", SCRIPT, SOURCE / "masking.js"],
        input=json.dumps({"texts": list(texts), "sizes": sizes}).encode(),
        env={"PATH": os.environ["PATH"], **env},
        stdout=subprocess.PIPE,
        check=True,
        timeout=60,
    )
    return [set(each) for each in json.loads(done.stdout)]


def test_the_password_of_any_url_is_masked():
    assert masked(url_passwords.EXPECTED) == [{each} for each in url_passwords.EXPECTED.values()]


def test_variables_are_chosen_as_in_python(tmp_path):
    names = "PGPASSWORD", "api_key", "DB_PASS", "TOKEN_2", "SENTRY_DSN"
    names += "TOKEN_FILE", "SORT_KEY", "KEYBOARD", "PWD"
    env = {name: letter * 8 for name, letter in zip(names, "abcdefghi", strict=True)}
    env |= {"SHORT_KEY": "1234567", "CREDENTIALS": str(tmp_path), "DB": "x://u:open%20sesame@h"}
    texts = [*(value for name, value in env.items() if name != "DB"), "open sesame"]
    secrets = set(secret_values(env))
    assert masked(texts, **env) == [{"***" if text in secrets else text} for text in texts]


@pytest.mark.parametrize(
    ("value", "text", "expected"),
    [
        (KEY, f"a {KEY} b", "a *** b"),
        (KEY, "?k=Zq7made0up%2F3in4node%2Bx", "?k=***"),
        (KEY, f'"{KEY[:10]}"... is not valid JSON', '"***"... is not valid JSON'),
        ('say "sesame"', r'{"a":"say \"sesame\""}', '{"a":"***"}'),
        ("first line\nsecond line", "then the second line", "then the ***"),
        ("postgres-Zq7made0up", "postgres is down", "postgres is down"),
    ],
)
def test_a_value_is_masked_if_it_is_escaped_or_cut(value, text, expected):
    assert masked([text], API_TOKEN=value) == [{expected}]


def test_masking_takes_linear_time():
    texts = ["x://u:" + unit * (1_000_000 // len(unit)) for unit in url_passwords.HOSTILE_UNITS]
    assert len(masked(texts, [65_536], API_TOKEN="a" * 16)) == len(texts)
