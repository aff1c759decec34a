"""A JSON payload becomes a handler's arguments, however it was saved."""

from types import SimpleNamespace

import pytest

from tocsin.errors import AttemptFailed
from tocsin.worker._attempts._arguments import call_arguments


def city_of(payload):
    context = SimpleNamespace(params={})
    return call_arguments("h", lambda context, city: city, context, payload, raw=False)()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
@pytest.mark.parametrize("form", ["%s", " %s", "%s\r\n"])
def test_encodings_and_outer_whitespace_are_accepted(form, encoding):
    assert city_of((form % '{"city": "Köln"}').encode(encoding)) == "Köln"


@pytest.mark.parametrize("payload", [b'{"city": 1} {}', b'{"city": 1', b'{"city": "\xff"}'])
def test_anything_but_one_document_is_refused(payload):
    with pytest.raises(AttemptFailed, match="not JSON"):
        city_of(payload)
