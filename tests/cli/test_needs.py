"""`needs` in job files and on the command line."""

from datetime import timedelta

import pytest

from tocsin import Need
from tocsin._specs.errors import SpecError
from tocsin._specs.values import NEED


@pytest.mark.parametrize(
    ("text", "need"),
    [
        ("a", Need("a")),
        ("t/a:only=last,offset=-1d", Need("t/a", only="last", offset=timedelta(days=-1))),
        ("a:if_skipped=ignore,on_failure=fail", Need("a", if_skipped="ignore", on_failure="fail")),
    ],
)
def test_a_need_is_written_as_it_is_read(text, need):
    assert (NEED.parse(text), NEED.write(need)) == (need, text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,b", "expected one job"),
        ("a:success", "unknown option 'success'"),
        ("a:only=first", "expected all or last"),
        ("a:offset=soon", "soon"),
    ],
)
def test_a_wrong_need_says_what_is_expected(text, message):
    with pytest.raises(SpecError, match=message):
        NEED.parse(text)
