from datetime import UTC, datetime, timedelta

import pytest

from tocsin._specs.relative_times import SpecError, parse_past_time


@pytest.mark.parametrize("text", ["1h30m ago", "-90m", "now-90m", "now - 1h30m"])
def test_a_past_time_can_be_a_duration_ago(text):
    before = datetime.now(UTC) - timedelta(seconds=1)
    found = parse_past_time(text, "--as-of") + timedelta(minutes=90)
    assert before <= found <= datetime.now(UTC) + timedelta(seconds=1)


@pytest.mark.parametrize(
    "text", ["10m", "ago", "99999999d ago", "-99999999d", "-", "-20", "-5m ago"]
)
def test_other_text_is_refused(text):
    with pytest.raises(SpecError):
        parse_past_time(text, "--as-of")
