"""Variables in job files, and deploys that stay in one namespace."""

import json
import os
import shlex

import pytest
import yaml
from hypothesis import HealthCheck, example, given, seed, settings
from hypothesis import strategies as st

SEED = int(os.environ.get("SEED") or 1)
WHOLE = 'job: a\nhandler: h\nargs: {v: "{{var.V}}"}\n'
STAGED = 'job: "{{var.S}}/a"\nhandler: h\nlabels: {team: x}\n'


def payload(client, name="a"):
    return json.loads(client.get_job(name).payload)


def names(client):
    return [job.name for job in client.list_jobs()]


def test_variables_fill_names_numbers_and_booleans(run, client):
    text = """
- &first {job: "{{var.S}}/a", handler: h, max_attempts: "{{ var.N }}", paused: "{{var.P}}"}
- <<: *first
  job: "{{var.S}}/b"
  after: ["{{var.S}}/a"]
  params: {n: "{{var.N}}", s: {type: string, default: "{{var.N}}", description: "{{var.N}}"}}
"""
    files = {"f": text, "base.yaml": "S: x\nN: 1\nP: true", "own.env": "S=y\nN=7"}
    options = "-f f --var S=stage --var-file base.yaml --var-file own.env"
    assert run(f"job validate {options} -o name", files).stdout == "stage/a\nstage/b\n"
    run(f"job diff {options}", code=9)
    run(f"job apply {options}")
    run(f"job diff {options}")
    job = client.get_job("stage/b")
    assert (job.retry_policy.max_attempts, job.paused, job.after[0].job) == (7, True, "stage/a")
    assert [each.default for each in job.params] == [7, "7"]


PIECES = [*"\n\r\t \"'\\#*&!|>-:,=[]{}$@~0", "{{var.V}}", "\n---\n", "null", "true", "1", r"\1"]


@pytest.mark.slow
@seed(SEED)
@settings(max_examples=60, deadline=None, database=None, suppress_health_check=list(HealthCheck))
@given(value=st.lists(st.sampled_from(PIECES) | st.text(), max_size=6).map("".join))
@example(value='"}\njob: production/a')
@example(value="1.10")
@example(value="-0")
def test_any_text_is_stored_unchanged(run, client, value):
    print(f"SEED={SEED}")
    text = 'job: a\nhandler: h\nargs:\n  whole: &v "{{var.V}}"\n  alias: *v\n'
    text += '  text: "{{var.V|text}}"\n  part: <{{var.V}}>\n'
    text += "labels: {tocsin.intended: 'empty-variable,placeholder'}\n"
    files = {"f": text, "v.json": json.dumps({"V": value}), "v.yaml": yaml.dump({"V": value})}
    for option in f"--var {shlex.quote(f'V={value}')}", "--var-file v.json", "--var-file v.yaml":
        run(f"job apply -f f {option}", files)
        stored = payload(client)
        whole = stored.pop("whole")
        assert (whole if isinstance(whole, str) else json.dumps(whole)) == value
        assert stored == {"alias": whole, "text": value, "part": f"<{value}>"}
        assert names(client) == ["default/a"]


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        (".env", "\ufeff# é\r\n\r\nexport V = a b  # note\r\nW=1\r\n", "a b"),
        (".env", "V=é\r\n".encode("utf-16"), "é"),
        (".env", b"# caf\xe9\rV=a\r", "a"),
        (".env", "V='a # \\n \"' # note", 'a # \\n "'),
        (".env", 'V="a\r\n\\"b\\" \\\\ \\d"', 'a\n"b" \\ \\d'),
        (".env", "V=#fff", "#fff"),
        (".env", "V= # none\nW=1", ""),
        (".env", "V=it's=C:\\new", "it's=C:\\new"),
        (".env", 'V="3"', 3),
        ("vars", "# note\nV=false", False),
        ("vars", "V: a=b", "a=b"),
        *((".env", f"V={text}", text) for text in ("007", "no", "1.10", "1e3", "null")),
        *(("v.yml", f"V: {text}", text) for text in ("007", "no", "1.10", "22:22")),
        (".env.yaml", "\ufeff---\r\nV: 2.5 # note\r\n", 2.5),
        ("v.yaml", "V: '3'", "3"),
        ("v.json", '\ufeff{"V": true}', True),
        ("v.json", '{"V": "true"}', "true"),
    ],
)
def test_variable_files_as_people_save_them(run, client, name, content, expected):
    job = WHOLE + "\nlabels: {tocsin.intended: empty-variable}"
    run(f"job apply -f f --var-file {name}", {"f": job, name: content})
    assert repr(payload(client)["v"]) == repr(expected)


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        (".env", "W='a\nb'\nV", "expected NAME=VALUE (line 3)"),
        (".env", 'V="a\nW="b"', "quotes"),
        (".env", "V=\u201ca\u201d", "straight quotes"),
        (".env", 'V="C:\\new"', "single quotes"),
        (".env", "V=a\nV=b", "again after line 1"),
        (".env", b"V=a#\xe9", "UTF-8"),
        (".env", "a.b=1", "expected a name"),
        ("v.yaml", "V:", 'write ""'),
        ("v.yaml", "V: [a]", "expected one value"),
        ("v.yaml", "V: a\nV: b", "again after line 1"),
        ("v.yaml", "- V", "expected NAME: VALUE"),
        ("v.json", '{"V": "a" "W": 1}', "invalid JSON"),
        ("v.json", '// note\n{"V": "a"}', "remove the // comment (line 1)"),
        pytest.param(".env", "V=a" + " " * 70_000 + "b", "65,536", id="long"),
        pytest.param(".env", "".join(f"V{n}=\n" for n in range(1001)), "1,000", id="many"),
        pytest.param(".env", "#" * 2**21, "1 MiB", id="large"),
    ],
)
def test_a_bad_variable_file_names_the_cause(run, name, content, message):
    said = run(f"job apply -f f --var-file {name}", {"f": WHOLE, name: content}, 2).stderr
    assert message in said
    assert name in said


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('queue: "{{var.HOME}}"', "HOME is not defined"),
        ('queue: "{{var.v}}"', "did you mean V?"),
        ('queue: "{{var.V | upper}}"', "expected {{var.NAME}}"),
        ('description: "{{var.V}"', "expected {{var.NAME}}"),
        ('args: {"{{var.V}}": 1}', "not in keys"),
        ('payload: "{{var.V}}"', "name a file"),
        ("queue: {{var.V}}", "placeholder in quotes"),
        ("queue: {{ var.V }}-mail", "placeholder in quotes"),
        ("labels: {a: x{{var.V}}}", "placeholder in quotes"),
    ],
)
def test_a_bad_placeholder_has_its_line_and_nothing_is_stored(run, client, line, message):
    text = f"job: good\nhandler: h\n---\njob: a\nhandler: h\n{line}\n"
    said = run("job apply -f f --var V=@p", {"f": text, "p": "{}"}, 2).stderr
    assert message in said
    assert "(line 6)" in said
    assert names(client) == []


def test_bad_options_and_too_much_text_are_refused(run):
    assert "NAME=VALUE" in run("job apply -f f --var HOME", {"f": WHOLE}, 2).stderr
    assert "stdin" in run("job apply -f f -f - --var-file -", code=2).stderr
    files = {"f": WHOLE.replace("{{var.V}}", "{{var.V}}" * 2000)}
    assert "the limit is" in run(f"job apply -f f --var V={'x' * 20_000}", files, 2).stderr


def test_digits_stay_text_where_only_text_fits(run, client):
    text = """
- job: a
  http: {url: "https://example.com", headers: {X-N: &n "{{var.N}}"}, timeout_s: *n}
- job: b
  kubernetes:
    spec:
      terminationGracePeriodSeconds: *n
      containers: [{name: c, image: i, args: [*n], env: [{name: N, value: *n}]}]
"""
    run("job apply -f f --var N=8", {"f": text})
    assert (payload(client)["headers"], payload(client)["timeout_s"]) == ({"X-N": "8"}, 8)
    pod = json.dumps(payload(client, "b"))
    assert all(part in pod for part in ('Seconds": 8', '"args": ["8"]', '"value": "8"'))


@pytest.mark.parametrize(
    ("keys", "options", "message"),
    [
        ('command: x\nenv: {OUT: "$HOME/backups"}', "", "env.OUT: nothing expands $HOME"),
        ('command: x\nenv: {PATH: "/opt/bin:$PATH"}', "", "nothing expands $PATH"),
        ("command: x\nenv: {OUT: ~/backups}", "", "nothing expands ~"),
        ("command: x\nenv: {DAY: $(date)}", "", "nothing expands $(date)"),
        ("url: https://example.com/$stage", "", "nothing expands $stage"),
        ('url: https://example.com\nheaders: {A: "${T:-x}"}', "", "nothing expands ${T:-x}"),
        ('handler: h\nargs: {command: "${stage}"}', "", "nothing expands ${stage}"),
        ("command: echo {{var.V}}", "", "{{var.V}} is stored as text"),
        ("command: echo {{vars.V}}", "--var V=1", "{{vars.V}} is stored as text"),
        ("command: echo $V", "--var V=1", "add it to env"),
        ("command: x", "--var V=1", "no job uses --var V"),
        ("url: https://example.com/{{var.V}}", "--var V={{secret.k}}", "V contains {{secret.k}}"),
        ("url: https://example.com/{{var.V}}", "--var V={{run}}", "V contains {{run}}"),
        ("url: https://example.com/{{var.V}}", "--var V=$HOME", "nothing expands $HOME"),
        ("url: https://example.com/{{var.V}}", "--var V=${W}/a", "write the value of V in full"),
        ("command: echo {{var.V}}", "--var V={{var.W}}/a", "write the value of V in full"),
        ("url: https://example.com/$W/{{var.V}}", "--var V=a", "use {{var.NAME}} with --var"),
        ('handler: h\nargs: {a: "{{var.V}}"}', "--var V=False", "False is sent as text"),
        ('command: echo $V $HOME\nenv: {V: "{{var.V}}"}', "--var V=no", ""),
        ("command: x\ndescription: Cleans $HOME", "", ""),
        ('handler: shell\npayload: \'{"command": "echo $HOME"}\'', "", ""),
        ("url: https://example.com/{{run}}?$top=1\nbody: 'query($id: ID) for $5'", "", ""),
        ("kubernetes: {spec: {containers: [{name: c, image: i, args: [echo $HOME]}]}}", "", ""),
    ],
)
def test_text_that_nothing_expands_gets_a_warning(run, keys, options, message):
    said = run(f"job validate -f f {options}", {"f": f"job: a\n{keys}\n"}).stderr
    assert message in said if message else said == ""


def test_without_variables_a_placeholder_is_stored_only_if_intended(run, client):
    run("job apply -f f", {"f": WHOLE}, 1)
    run("job apply -f f", {"f": WHOLE + "\nlabels: {tocsin.intended: placeholder}"})
    assert payload(client) == {"v": "{{var.V}}"}


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("apply -f plain --namespace staging", "does not move jobs"),
        ("diff -f plain --namespace staging", "does not move jobs"),
        ("apply -f bare --namespace staging", "default/a"),
        ("apply -f f --var S=production --namespace staging --prune -y", "does not move jobs"),
        ("apply -f plain --var-file none --namespace staging --prune -y", "does not move jobs"),
        ("apply -f f --var S=staging --label team=x --prune -y", "--prune needs --namespace"),
    ],
)
def test_a_deploy_stays_in_its_namespace(run, command, message):
    for stage in "staging", "production":
        run(f"job apply -f f --var S={stage} --namespace {stage}/", {"f": STAGED})
    before = run("job export").stdout
    files = {"plain": "job: production/a\nhandler: new", "bare": "job: a\nhandler: h", "none": ""}
    assert message in run(f"job {command}", files, 2).stderr
    assert run("job export").stdout == before


def test_a_prune_without_variables_still_stores_other_namespaces(run, client):
    run("job apply -f f --namespace a --prune -y", {"f": "job: b/b\nhandler: h"})
    assert names(client) == ["b/b"]


def test_apply_prints_the_path_of_a_relative_cwd(run, tmp_path):
    files = {"jobs/f": "- {job: a, command: x, cwd: ..}\n- {job: b, command: x, cwd: /srv}"}
    said = run("job apply -f jobs/f", files).stderr
    assert f"default/a: a relative cwd is stored as {tmp_path}, so workers need" in said
    assert "/srv" not in said
