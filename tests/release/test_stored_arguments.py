"""The arguments that release 0.3.0 stored in a payload keep their meaning."""

import json

from tests.support.released import ROOT, V0_3, extract, python

CASES = 400
# For each case, prints the payload that this release sends, and what it reads from those in a file.
PROGRAM = f"""
import json, sys
sys.path.append({str(ROOT)!r})
from tests.support.generated_values import case, described, receive
from tocsin import AttemptFailed

def read(made, payload):
    try:
        receive(made.job, payload.encode())
    except AttemptFailed as error:
        assert (error.kind, error.retryable) == ("arguments-invalid", True)
        return None
    return described(made.received.pop())

others = json.load(open(sys.argv[1])) if sys.argv[1:] else [{{}}] * {CASES}
found = []
for number, other in enumerate(others):
    made = case(number)
    try:
        payload = made.job.payload(made.value).decode()
    except (TypeError, ValueError):
        payload = None
    found.append({{
        "sent": described(made.value),
        "payload": payload,
        "own": payload and read(made, payload),
        "other": other.get("payload") and read(made, other["payload"]),
    }})
print(json.dumps(found))
"""


def test_a_stored_payload_is_read_as_the_release_read_it(tmp_path):
    released, file = extract(tmp_path, V0_3.commit), tmp_path / "cases.json"
    file.write_text(python(released, "-c", PROGRAM))
    stored, current = json.loads(file.read_text()), json.loads(python({}, "-c", PROGRAM, file))
    unchanged = 0
    for number, (old, new) in enumerate(zip(stored, current, strict=True)):
        assert old["sent"] == new["sent"], number
        assert new["other"] == old["own"], f"case {number}: a stored payload changed its meaning"
        if old["own"] == old["sent"]:
            assert new["payload"] == old["payload"], f"case {number}: a correct payload changed"
            unchanged += 1
    assert unchanged
