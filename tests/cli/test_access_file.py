"""The file format of `tocsin access apply`."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest
import yaml

from tocsin._specs.access_file import access_document, read_access
from tocsin._specs.errors import SpecError
from tocsin._transport.credentials import new_token
from tocsin.access import AccessPolicy, NamespacePolicy, Principal, Token


def test_an_export_reads_back_with_only_active_tokens():
    token = Token("a" * 64, "null", datetime(2035, 1, 1, tzinfo=UTC))
    policy = AccessPolicy(
        (Principal("null", ("viewer:*",)),),
        (
            NamespacePolicy("007", ("no",), ("s3/",), 1, 2),
            NamespacePolicy("default"),
            NamespacePolicy("full", (), (), 1, 2, 0, 1 << 40, 4, 5, 6, 7),
        ),
        (token,),
    )
    stored = [replace(token, status=status) for status in ("active", "revoked", "suspended")]
    assert (
        read_access(yaml.safe_dump(access_document(replace(policy, tokens=stored))), "f") == policy
    )


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "got nothing"),
        ("[a]", "expected a mapping"),
        ("teams: {}", "unknown key"),
        ("namespaces: {a: {max_jobs: -1}}", "namespaces.a.max_jobs"),
        ("namespaces: {a: {max_priority: 10}}", "expected 0 to 9"),
        ("namespaces: {a: {max_payload_bytes: 5MB}}", "namespaces.a.max_payload_bytes"),
        ("namespaces: {a: {max_checkpoint_bytes: 1025GiB}}", "at most 1024GiB"),
        ("namespaces: {a: {max_checkpoint_bytes: ²}}", "expected a size"),
        ("principals: {a: {roles: [editor: b]}}", "principals.a.roles"),
        ("principals: {a: {tokens: [abc]}}", "token hash"),
        ("principals: {a: {tokens: [{expires: soon}]}}", "soon"),
        ("principals: {a: {tokens: [{expires: }]}}", "not a time"),
        ("principals: {a: SECRET}", "contains a token"),
    ],
)
def test_a_bad_file_names_its_problem(text, problem):
    with pytest.raises(SpecError, match=problem) as caught:
        read_access(text.replace("SECRET", new_token()), "f")
    assert "tocsin_" not in str(caught.value)
