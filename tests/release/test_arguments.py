"""Typed arguments between this release and 0.3.0, as in a rolling deploy."""

import json
from collections import Counter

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


def test_each_release_reads_the_others_payloads_or_fails_the_attempt(tmp_path):
    released, file = extract(tmp_path, V0_3.commit), tmp_path / "cases.json"
    file.write_text(python(released, "-c", PROGRAM))
    file.write_text(python({}, "-c", PROGRAM, file))
    cases = zip(
        json.loads(python(released, "-c", PROGRAM, file)), json.loads(file.read_text()), strict=True
    )
    seen = Counter()
    for number, (old, new) in enumerate(cases):
        assert old["sent"] == new["sent"], number
        assert new["other"] == old["own"], f"case {number}: a stored payload changed its meaning"
        assert old["other"] in (None, new["own"]), f"case {number}: 0.3.0 misread a new payload"
        if old["own"] == old["sent"]:
            assert new["payload"] == old["payload"], f"case {number}: a correct payload changed"
            seen["unchanged"] += 1
        elif new["payload"]:
            seen["readable" if old["other"] else "only for new workers"] += 1
    assert len(seen) == 3, seen
