"""The JavaScript worker's JSON, clock and generated API, without a cluster."""

import json
import os
import random
import subprocess

from tests.support.javascript import PACKAGES, ROOT, SOURCE, needs_node
from tests.support.seeds import chosen_seed

pytestmark = needs_node


def printed(code, text=""):
    """Runs code in the package's source folder, with `text` as a variable."""
    return subprocess.run(
        ["node", "--print", f"const text = fs.readFileSync(0, 'utf8'); {code}"],
        cwd=SOURCE,
        env={"PATH": os.environ["PATH"], "NODE_PATH": str(PACKAGES)},
        input=text,
        stdout=subprocess.PIPE,
        text=True,
        timeout=60,
        check=True,
    ).stdout.removesuffix("\n")


def test_only_an_integer_that_a_number_would_change_is_a_bigint():
    types = {
        "9007199254740991": "number",
        "9007199254740992": "number",
        "9007199254740993": "bigint",
        "-9007199254740993": "bigint",
        "1000000000000000000": "number",
        "1152921504606846976": "bigint",  # A Number holds it, but prints the next one.
        "1152921504606847000": "bigint",
        "1" + "0" * 400: "bigint",
        "1234567890123456789.0": "number",
        "1234567890123456789e0": "number",
        "0.1234567890123456789": "number",
        '"1234567890123456789"': "string",
        r'"\"1234567890123456789\\"': "string",
    }
    code = "require('./json.js').parse(text).map((each) => typeof each).join(' ')"
    assert printed(code, f"[{', '.join(types)}]").split() == list(types.values())


def test_json_comes_back_unchanged():
    rng = random.Random(chosen_seed())

    def value(depth):
        number = rng.choice([1, -1]) * rng.getrandbits(rng.choice([8, 53, 54, 64, 200]))
        leaves = [number, str(number), f'\\"{number}"\\', rng.random(), None, True]
        if depth == 0:
            return rng.choice(leaves)
        keys = rng.sample(["a", "__proto__", '"', str(number)], 3)
        return rng.choice([[value(depth - 1) for _ in keys], {k: value(depth - 1) for k in keys}])

    values = [value(3) for _ in range(200)] + ['"\\' * 500_000]
    code = "const { parse, stringify } = require('./json.js'); stringify(parse(text))"
    assert json.loads(printed(code, json.dumps(values))) == values


def test_a_log_line_can_show_a_bigint_as_json():
    code = """
    const cycle = {};
    cycle.self = cycle;
    require('./json.js').formatLine(['%s%% %j %j %j', 5, { id: 2n ** 64n }, cycle])
    """
    assert printed(code) == '5% {"id":18446744073709551616} [Circular] %j'


def test_the_clock_is_precise_and_counts_a_suspension_if_the_uptime_has_whole_seconds():
    code = """
    let awakeMs = 0;
    let suspendedMs = 0;
    Object.defineProperty(performance, 'now', { value: () => awakeMs });
    os.uptime = () => Math.floor((500_300 + awakeMs + suspendedMs) / 1000);
    const { now } = require('./clock.js');
    const step = (millis) => { const before = now(); awakeMs += millis; return now() - before; };
    const ticks = (count) => Array.from({ length: count }, () => step(50));
    ticks(20);
    const steps = [...new Set(ticks(100))];
    const before = now();
    suspendedMs = 60_000;
    const atOnce = now() - before;
    ticks(20);
    JSON.stringify([steps, atOnce, now() - before])
    """
    steps, at_once, a_second_later = json.loads(printed(code))
    assert (steps, a_second_later) == ([50], 61_000)
    assert 59_000 < at_once <= 60_000


def test_the_generated_api_is_what_protobuf_js_reads_from_the_protos():
    code = """
    const protobuf = require('protobufjs');
    const parsed = new protobuf.Root();
    parsed.resolvePath = (_, file) => path.join(text, file);
    parsed.loadSync('tocsin/v1/worker.proto', { keepCase: true }).resolveAll();
    const generated = protobuf.Root.fromJSON(require('./api.json')).resolveAll();
    const shape = (type) => JSON.stringify(type.values ?? type.fieldsArray.map((field) => [
      field.name, field.id, field.resolvedType?.fullName ?? field.type, field.keyType,
      field.repeated, field.partOf?.name, field.hasPresence, field.packed,
    ]));
    const all = (scope) => (scope.nestedArray ?? []).flatMap((each) => [each, ...all(each)]);
    const types = all(generated.lookup('tocsin')).filter((each) => each.fields ?? each.values);
    const differing = types.filter((each) => shape(each) !== shape(parsed.lookup(each.fullName)));
    JSON.stringify([types.length > 30, differing.map((each) => each.fullName)])
    """
    assert json.loads(printed(code, str(ROOT / "proto"))) == [True, []]
