"""The default shell gives plain Bash's result for everyday pipes, and still stops at a failure."""

import gzip
import os
import random
import shlex
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

import tocsin
from tests.support.commands import PATIENCE, run
from tests.support.seeds import chosen_seed
from tocsin import _scripts
from tocsin.workers import _shell_steps, _shell_syntax
from tocsin.workers.shell_payload import ShellPayload

pytestmark = pytest.mark.slow

ROW_COUNTS = {"small": 20, "large": 30_000}  # The large log fills several pipe buffers.
PROGRAMS = {
    "rows": f"#!{sys.executable} -IS\nfor line in open('log'): print(line, end='')\n",
    "careful": "#!/bin/sh\ntrap '' PIPE\ncat log 2>/dev/null || exit 23\n",
    "late-failure": "#!/bin/sh\necho first; sleep 0.05; exit 3\n",
    "short-failure": "#!/bin/sh\necho first; sleep 0.05; echo second; exit 3\n",
    "broken-socket": "#!/bin/sh\nexit 141\n",
    "follow": "#!/bin/sh\nwhile :; do cat log || exit; done\n",
}


def scripts(text):
    r"""One script for each line, in which a ` \n ` stands for a line break."""
    return [line.replace(" \\n ", "\n") for line in text.strip().split("\n")]


IDIOMS = scripts(r"""
if zcat log.gz | grep -q ERROR; then echo bad; else echo good; fi
if zcat log.gz | grep -q ABSENT; then echo bad; else echo good; fi
if ! cat log | grep -qF ERROR; then echo clean; fi
cat log | grep -q ERROR && echo found
cat log | grep -q ERROR || echo missing
cat log | grep -m1 row
cat log | grep -l row
cat log | grep --quiet ERROR; echo $?
cat log | grep ERROR >/dev/null && echo found
until cat log | grep -q ERROR; do echo waiting; break; done
while cat log | grep -q ERROR; do echo once; break; done
if false; then :; elif gzip -dc log.gz | grep -q ERROR; then echo second; fi
zcat log.gz | head -1
zcat log.gz | head -n 3 | tail -n 1
zcat log.gz | tail -n +2 | head -2
zcat log.gz | grep row | cut -d' ' -f2 | head -2
sort log | uniq -c | sort -rn | head -3
cat log | head -c 5
cat log | sed 2q
cat log | sed -n '/row/{p;q;}'
cat log | awk 'NR == 2 { print; exit }'
awk '{ print $2 }' log | head -2
cat log | cmp -s - log.gz || echo different
cat log | dd bs=5 count=1 2>/dev/null
cat log | { read -r header; echo "$header"; }
cat log | (head -1)
cat log | while read -r line; do echo "$line"; break; done
cat log | ./rows | head -1
cat log | true
first=$(zcat log.gz | head -1); echo "$first"
first="$(sort -r log | head -1)"; echo "$first"
first=`cat log | head -1`; echo "$first"
first=`cat log | awk '{ print \$1 }' | head -1`; echo "$first"
first=$(echo "$(cat log | head -2)" | tail -1); echo "$first"
first=${UNSET:-$(cat log | head -1)}; echo "$first"
lines=($(cat log | head -2)); echo "${#lines[@]}"
count=$(( $(cat log | head -3 | wc -l) | 4 )); echo $count
[ "$(cat log | head -1)" ] && echo filled
[[ $(cat log | head -1) =~ ^(ERROR|WARN) && a < b ]] && echo matches
read -r word _ < <(cat log | head -1); echo $word
has_error() { cat log | grep -q ERROR; }; if has_error; then echo yes; fi
function first { head -1; }; cat log | first
show() { cat log; cat log; }; show | head -1
show() { cat log | head -1; }; export -f show; bash -c show
text=$(<log); if echo "$text" | grep -q ERROR; then echo yes; fi
text=$(cat log); printf '%s\n' "$text" | head -1
text=$(cat log); echo "$text" | tee copy | grep -q ERROR && echo yes
for name in log log; do cat $name; done | head -1
while read -r line; do echo "$line"; done < log | head -1
{ echo title; cat log; } | head -2
: > out; for day in 1 2 3; do cat log; echo $day >> out; done | head -1; cat out
: > out; for day in 1 2; do ./careful; echo $day >> out; done | head -1; cat out
: > out; send() { ./rows; echo sent >> out; }; send | head -1; cat out
: > out; (cat log; cat log; echo sent >> out) | head -1; cat out
: > out; show() { ./rows; }; { show; echo sent >> out; } | head -1; cat out
while true; do cat log; echo; done | head -1
(cd .; cat log) | head -1
case a in a|b) cat log | head -1;; *) echo no;; esac
kind=$(case a in (b) echo no;; a|c) cat log | head -1;; esac); echo $kind
case a in a) cat log;; esac | head -1
yes | head -2
yes | ./rows | head -1
seq 1000000 | head -1
tr -dc a </dev/urandom | head -c 4
./follow | head -1
tail -n +1 -f log | grep -m1 ERROR
timeout 60 tail -n +1 -f log | grep -q ERROR && echo ready
watch_log() { tail -n +1 -f log; }; watch_log | grep -m1 ERROR
./rows | head -1
if ./rows | grep -q ERROR; then echo yes; else echo no; fi
./rows | cut -c1-5 | head -1
./rows |& head -1
./careful | grep -q ERROR && echo yes
LC_ALL=C ./careful 2>&1 | head -1
tar -xOf log.tar log | head -1
echo log log | xargs cat | head -1
find . -name log -exec cat {} + | head -1
cat log | tee /dev/stderr | head -1
cat log | tee copy | (cat || cat >/dev/null) | head -1; cmp log copy
cat log | (tee copy || true) | head -1
time cat log | head -1
cat log | head -1 & wait $!
cat log | # a comment | with a bar \n head -1
cat log \ \n | head -1
cat <<EOF | head -1 \n $(cat log) \n a | b \n EOF
cat <<'EOF' | head -1 \n a | $(b | c) \n EOF
first=$(cat <<EOF | head -1 \n $(cat log) \n EOF \n ); echo "$first"
echo 'a | b' "c | d" e\|f $'g\' | h' | head -1
echo a >| copy; name='a|b'; echo "${name//|/-}" | head -1
shopt -s extglob \n echo @(log|none) | head -1
shopt -s lastpipe; cat log | read -r line; echo "$line"
(exit 3) || echo "code $?" | head -1
set -u; ./careful | head -1; echo "${PIPESTATUS[1]}" | head -1
sleep 5 & jobs -p | grep -q . && /bin/echo $! | grep -qx $! && echo running; kill $!
trap 'echo bye' EXIT; trap 'echo failed' ERR; ./careful | head -1
set -x; ./careful | head -1
echo $LINENO | head -1 \n echo $LINENO
sh -c 'echo up; sleep 3 2>&- & echo $! > daemon' | grep -q up; kill $(cat daemon) && echo alive
""")
OF_OTHER_PROGRAMS = {
    "curl": "curl -sN file://$PWD/log | head -1",
    "jq": "jq -R . log | head -1",
    "node": """node -e 'require("fs").createReadStream("log").pipe(process.stdout)' | head -1""",
}
FAILURES = scripts(r"""
cat missing | head -1
zcat log | head -1
cat log | grep -q ABSENT
cat log | (exit 3) | head -1
cat missing | sort | head -1
first=$(cat missing | head -1)
./missing | head -1
./late-failure | head -1
./short-failure | head -1
./short-failure | grep -q first
./broken-socket | head -1
(./rows; exit 3) | awk 'END { print NR }'
(./rows; exit 3) | gzip > out.gz
{ false; echo on; } | head -1
show() { false; echo on; }; show | head -1
for name in missing log; do cat $name; done | head -1
{ cat log; cat missing; true; } | head -1
send() { ./rows; (exit 3); true; }; send | head -1
{ (cat log; false); true; } | head -1
./late-failure | head -1 || exit 9
yes | tee copy | head -1
""")


@pytest.fixture(scope="module", params=ROW_COUNTS)
def folder(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    rows = "".join(f"row {number}\n" for number in range(ROW_COUNTS[request.param]))
    (folder / "log").write_text(f"ERROR: bad header\n{rows}")
    (folder / "log.gz").write_bytes(gzip.compress((folder / "log").read_bytes()))
    with tarfile.open(folder / "log.tar", "w") as archive:
        archive.add(folder / "log", "log")
    for name, text in PROGRAMS.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    return folder


def result(words, folder):
    done = subprocess.run(
        words,
        cwd=folder,
        env={"PATH": os.environ["PATH"]},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    return done.returncode, done.stdout


def default_shell(script, *, is_listing=False, finishes=False):
    return _shell_steps.arguments(ShellPayload(script), is_listing=is_listing, finishes=finishes)


@pytest.mark.parametrize("idiom", IDIOMS)
def test_an_idiom_gives_the_result_of_plain_bash(folder, idiom):
    script = f"{idiom}\necho end"
    expected = result(["/bin/bash", "-c", script], folder)
    assert expected[1].rstrip().removesuffix("\nbye").endswith("end")
    assert result(default_shell(script), folder) == expected
    assert result(default_shell(script, finishes=True), folder) == expected
    assert result(default_shell(script, is_listing=True), folder) == expected


@pytest.mark.parametrize("program", OF_OTHER_PROGRAMS)
def test_a_program_that_reports_its_broken_pipe_is_excused(folder, program):
    if not shutil.which(program):
        pytest.skip(f"{program} is not installed")
    script = OF_OTHER_PROGRAMS[program]
    code, output = result(default_shell(script), folder)
    assert (code, output.strip('"\n')) == (0, "ERROR: bad header")


@pytest.mark.parametrize("step", FAILURES)
def test_a_step_that_really_fails_stops_the_script(folder, step):
    with pytest.raises(tocsin.AttemptFailed, match=r"^exit code") as failure:
        run(f"{step}\necho reached", cwd=folder)
    assert "reached" not in str(failure.value)


def test_an_endless_loop_ends_with_the_step_that_is_cut_off(folder):
    script = "while :; do cat log; done | head -1"
    assert result(default_shell(script), folder) == (0, "ERROR: bad header\n")


def test_a_substitution_after_a_step_that_is_cut_off_ignores_a_failure(folder):
    script = '{ cat log; echo "$(false; echo sent)" > out; } | head -0; cat out'
    assert result(default_shell(script), folder) == (0, "sent\n")


def test_a_condition_sees_a_real_failure(folder):
    script = "if ./short-failure | grep -q first; then echo yes; else echo no $?; fi"
    assert run(script, cwd=folder)["output"] == "no 3\n"


def test_the_error_names_the_step_as_it_was_written(folder):
    errors = {
        "true\n./late-failure | head -1": "exit code 3: a pipe (exit codes 3 0) failed on line 2",
        "a=$(cat missing | head -1); true": "exit code 1: a=$(cat ...) failed on line 1",
    }
    for script, error in errors.items():
        with pytest.raises(tocsin.AttemptFailed) as failure:
            run(script, cwd=folder)
        assert str(failure.value).partition("\n")[0] == error


@pytest.mark.parametrize(
    "script", ["echo $(false) a | head -1", "for a in $(false) b; do echo $a; done | head -1"]
)
def test_a_listing_notices_a_failed_substitution_in_a_writer(folder, script):
    assert result(default_shell(script, is_listing=True), folder)[0] == 1


def test_a_host_without_bash_excuses_a_writer_too(folder, tmp_path, monkeypatch):
    if not shutil.which("busybox"):
        pytest.skip("busybox is not installed")
    (tmp_path / "sh").symlink_to(shutil.which("busybox"))
    monkeypatch.setattr(_shell_steps, "BASH", "/missing/bash")
    shell = shlex.split(_scripts.STRICT_SHELL.replace("/bin/", f"{tmp_path}/"))

    def in_busybox(script):
        return result([*shell, "-c", default_shell(script)[-1]], folder)

    assert in_busybox("if zcat log.gz | grep -q ERROR; then echo bad; fi") == (0, "bad\n")
    assert in_busybox("cat missing | head -1; echo reached") == (1, "")


def test_a_pipe_into_a_program_that_reads_everything_runs_as_written():
    script = "pg_dump shop | gzip | tee shop.gz | sha256sum"
    assert default_shell(script)[4].endswith(f"shift; {script}")


def test_the_lines_before_unreadable_text_are_still_wrapped(folder):
    script = "yes | head -1\nexit 0\n'( | \x01"
    assert result(default_shell(script), folder) == (0, "y\n")


def test_the_projects_own_scripts_are_understood():
    paths = list(Path(__file__).parents[2].glob("scripts/*.sh"))
    assert paths
    assert [each for each in paths if not _shell_syntax.parse(each.read_text()).is_complete] == []


def test_any_text_is_read_without_an_error():
    rng = random.Random(chosen_seed())
    texts = [opening * 5000 for opening in ("(", "$(", '"${', "a=(", "<(", "{ ", "f() ", "if ")]
    for _ in range(3000):
        first, second = rng.choices(IDIOMS, k=2)
        texts.append(first[: rng.randrange(len(first))] + second[rng.randrange(len(second)) :])
    for text in texts:
        for pipeline in _shell_syntax.parse(text).pipelines:
            assert all(0 <= each.span.start < each.span.end <= len(text) for each in pipeline)
