"""Compiles the manual's requests and a handler with the TypeScript compiler."""

import json
import re
import subprocess

import jsonschema

from tests.docs.pages import WRITTEN, block
from tests.support.javascript import ROOT, SOURCE, TOOLS, needs_node, unpack
from tocsin.v1 import worker_pb2
from tocsin_node.web import openapi

pytestmark = needs_node

PROGRAM = """
import type { components, operations } from './tocsin.js';
import type { Context } from 'tocsin-worker';
type Body<M extends keyof operations> =
  NonNullable<operations[M]['requestBody']>['content']['application/json'];
type Schemas = components['schemas'];

// Responses keep their exact types.
(answer: Schemas['CreateJobResponse']): string | undefined => answer.job?.name;
(run: Schemas['Run']): string | undefined => run.params?.user;
// @ts-expect-error: a misspelt key
({ job: 'a', evry: '1h' }) satisfies Body<'CreateJob'>;
// @ts-expect-error: arguments have names
({ name: 'a', args: 3 }) satisfies Body<'TriggerJob'>;
// @ts-expect-error: a token is a string
(context: Context): number => context.lease.fencing_token;
"""
# The forms that the manual describes in words.
OTHERS = [
    ("CreateJob", {"job": "greet", "handler": "greet", "queue": "js", "params": {"name": "world"}}),
    ("CreateJob", {"job": "double", "handler": "double", "queue": "ts"}),
    ("TriggerJob", {"name": "greet", "params": {"name": "Ada"}}),
    ("TriggerJob", {"name": "double", "args": {"n": 21}}),
    ("CreateJob", {"job": {"name": "a", "handler": "h"}}),
    ("CreateJob", {"job": {"job": "a", "handler": "h"}}),
    ("UpdateJob", {"job": "a", "overlap": "allow", "allowMissing": True, "validateOnly": True}),
    ("ApplyJobs", {"jobs": [{"job": "a", "every": "1h"}, {"name": "b"}]}),
    ("TriggerJobs", {"triggers": [{"name": "a", "args": {"n": [1]}}, {"params": {"dry": True}}]}),
    ("TriggerJobLater", {"name": "a", "delay": "1h30m", "args": "{}"}),
]


def requests():
    text = "".join((ROOT / page).read_text() for page in WRITTEN)
    found = re.findall(r"api \w+Service/(\w+) '(\{[^']*)'", text)
    found += re.findall(r"`(?:\w+Service/)?([A-Z][a-z]+[A-Z]\w+)` \| `(\{[^`]*)`", text)
    found += [("TriggerJob", body) for body in re.findall(r"(?m)^run '(\{[^']*)'", text)]
    assert len(found) >= 13
    return [(method, json.loads(body.replace(", ...", ""))) for method, body in found] + OTHERS


def test_the_manuals_requests_match_their_schemas():
    document = openapi.document()
    routes = {path.rpartition("/")[2]: route for path, route in document["paths"].items()}
    for method, body in requests():
        schema = routes[method]["post"]["requestBody"]["content"]["application/json"]["schema"]
        jsonschema.validate(body, schema | {"components": document["components"]})


def test_the_manuals_requests_and_handler_compile(tmp_path):
    calls = [f"({json.dumps(body)}) satisfies Body<'{method}'>;" for method, body in requests()]
    for name, text in {
        "package.json": '{"type": "module"}',
        "openapi.json": json.dumps(openapi.document()),
        "calls.ts": PROGRAM + "\n".join(calls),
        "jobs.ts": block("guide/javascript.md", "// jobs.ts"),
    }.items():
        (tmp_path / name).write_text(text)
    unpack(tmp_path)
    for command in (
        "openapi-typescript openapi.json -o tocsin.d.ts",
        "tsc --strict --noEmit --skipDefaultLibCheck --module nodenext calls.ts jobs.ts",
    ):
        program, *words = command.split()
        subprocess.run([TOOLS / ".bin" / program, *words], cwd=tmp_path, timeout=180, check=True)


def test_a_context_declares_only_fields_of_an_assignment():
    context = (SOURCE / "types.d.ts").read_text().partition("interface Context")[2]
    declared = set(re.findall(r"(?m)^  (\w+):", context))
    fields = set(worker_pb2.Assignments.Item.DESCRIPTOR.fields_by_name)
    assert declared - fields == {"signal", "finished", "log", "upstream", "seconds", "nanos"}
