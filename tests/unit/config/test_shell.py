"""A command gives its program the arguments that a real `sh` would give it."""

import json
import os
import random
import re
import shlex
import shutil
import subprocess
import tomllib

import pytest

from loadbalancer.backends.replica_env import expand_variables
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.values.shell import MAX_COMMAND_LENGTH, add_procfile_shell, add_shell
from loadbalancer.config.values.shell_syntax import insert_exec
from tests.support.assertions import assert_mentions

SHOP = '[service.shop]\ncommand = "serve"\n'

PLAIN_WORDS = [
    "django>=5",
    "django>=5,<6",
    "flask<4",
    "uvicorn[standard]>=0.30",
    "http://host/x?a=1",
    "app:create_app()",
    "[::]:$PORT",
    "--origin=*",
    "--match=a|b",
    "--dsn=Server=x;Database=y",
]


@pytest.fixture
def run(tmp_path):
    """Runs a command line as a backend does. Its program `app` prints each argument in angle brackets."""
    (tmp_path / "app").write_text('#!/bin/sh\nprintf "<%s>" "$@"\necho\n')
    (tmp_path / "app").chmod(0o755)
    for name in ("a.log", "b.log"):
        (tmp_path / name).touch()
    environ = {"PATH": f"{tmp_path}:{os.defpath}", "HOME": "/home", "FOO": "f oo", "PORT": "80"}

    def run(command, *, expands=True):
        argv = [expand_variables(word, {"PORT": "80"} if expands else {}) for word in shlex.split(command)]
        result = subprocess.run(
            argv, cwd=tmp_path, env=environ, stdin=subprocess.DEVNULL, capture_output=True, timeout=60
        )
        return result.returncode == 0, result.stdout.decode()

    return run


PARTS = [
    *("a", "b1", "é", "-x", "--k=", "=", ":", "/", ".", ",", "%", "{a,b}", "]", "!", "#", "~", "~/x"),
    *("*", "*.log", "?.log", "[ab].log", "${PORT}", "$FOO", "${FOO}", "${NONE:-a b}", "${NONE}", "$1"),
    *("\\ ", "\\$", "\\*", "\\'", "\\\\", "\\\n", "''", "'a b'", "'$FOO *'", "'\"'", "'a\n-b'", "'\\\n'"),
    *('"a b"', '"$FOO"', '"\\$FOO"', '"\\""', '"\\n"', '"\'"', '"^a$"', '"*"', '"a\\\nb"', '" # "', '"a;b"'),
    *('"$(echo a)"', '"$(echo "a  b")"', '"`echo a`"', "$(echo a b)", "$((1 + 2))"),
]
GAPS = [*"      ", "\t", " \\\n  ", "\napp ", "\n\n  app ", " # it's > a\napp ", "\n# a \\\napp "]
OPERATORS = [" && app ", " &&\n  app ", "; app ", " || app ", "\nfalse\napp "]


@pytest.mark.parametrize("seed", range(4))
def test_program_gets_the_arguments_of_a_real_shell(run, seed):
    rng = random.Random(seed)
    outcomes = set()
    for _ in range(40):
        command = "app "
        for _ in range(rng.randint(1, 3)):
            command += "".join(rng.choices(PARTS, k=rng.randint(1, 2))) + rng.choice(GAPS + OPERATORS)
        command += "end"

        try:
            line = add_shell(command)
        except ValueError:
            is_ambiguous = re.search(r"\s\*\s|[^\W\d]\$", command.replace("\\\n", ""))
            assert is_ambiguous or not run(shlex.join(["/bin/sh", "-nc", command]))[0], command
            continue

        outcomes.add(line.startswith("/bin/sh"))
        options = "-c" if line.startswith("/bin/sh -c") else "-euc"
        assert run(line) == run(shlex.join(["/bin/sh", options, command]), expands=False), command
        assert add_shell(line) == line
    assert outcomes == {False, True}


@pytest.mark.parametrize(
    "command",
    [
        *(f"app {word}" for word in PLAIN_WORDS),
        "app http://host/?a=1&b=2",
        "app 'pa$sword' '*' \\* \"a > b\" db$PORT {a,b} ^a$",
        "app --a=1\n    --b=2\n",
        "find . -name '*.tmp' -exec rm {} ; -exec echo {} \\;",
        'sh -c "for f in a; do\n app $f $(date)\ndone"',
        'env A=1 /bin/bash -e -o pipefail -c "app $A"',
        'su shop -c "app $HOME"',
    ],
)
def test_plain_command_stays_as_it_is(command):
    assert add_shell(command) == command


@pytest.mark.parametrize("word", PLAIN_WORDS)
def test_plain_word_means_the_same_in_a_script(run, word):
    assert run(add_shell(f"true\napp {word}")) == run(f"app {word}")


def test_continued_command_needs_no_shell():
    assert shlex.split(add_shell("app \\\r\n  a\r\n  # it's b\r\n  --b\r\n")) == ["app", "a", "--b"]


@pytest.mark.parametrize(
    ("command", "succeeds", "output"),
    [
        ("app a\r\napp b\r\n", True, "<a>\n<b>\n"),
        ("app a\nfalse\napp b", False, "<a>\n"),
        ("app a | cat\nfalse\napp b", False, "<a>\n"),
        ("app $NONE/old", False, ""),
        ("app $NONE/old # a; b", False, ""),
        ("true > /dev/null\napp $NONE/old", False, ""),
        ("false; app a$NONE *.txt", True, "<a><*.txt>\n"),
        ("true &&\n  app a$NONE", True, "<a>\n"),
        ("app a ; app b", True, "<a>\n<b>\n"),
        ("(app a)\napp b", True, "<a>\n<b>\n"),
        ("A=1 printenv A", True, "1\n"),
        ('app "$FOO"\n  --b=2', True, "<f oo><--b=2>\n"),
        ('app ./a.sh -c "$FOO"', True, "<./a.sh><-c><f oo>\n"),
        ('app "$FOO$FOO" "\\n$FOO"', True, "<f oof oo><\\nf oo>\n"),
        ("cat <<EOF\n- it's http://h?a&b\nEOF\napp a", True, "- it's http://h?a&b\n<a>\n"),
        ('app "$FOO$PORT"', True, "<f oo80>\n"),
        ("true\nfind a.log -exec app {} ;", True, "<a.log>\n"),
        ("for x in 1 2\ndo app $x\ndone", True, "<1>\n<2>\n"),
        ("false &> /dev/null", False, ""),
        ("app a&>log; app b &>> log && cat log", True, "<a>\n<b>\n"),
        ("(sh -c 'echo e >&2' &> $(echo 'a b' | tr -d ' ').txt)\ncat ab.txt", True, "e\n"),
        ("app 1&>log b&>>log; cat log", True, "<1><b>\n"),
        ("app '&>' \"a &> b\" | cat", True, "<&>><a &> b>\n"),
        ("app a & wait", True, "<a>\n"),
    ],
)
def test_script(run, command, succeeds, output):
    assert run(add_shell(command)) == (succeeds, output)


@pytest.mark.parametrize(
    "command",
    [
        "app --password s3cret$word",
        'app "s3cret$$"',
        "app s3cret --origin *",
        "app $FOO http://host/?a=1&s3cret=2",
        "app http://host/?a=1&s3cret=2 > file",
    ],
)
def test_ambiguous_word_is_refused_without_being_named(command):
    with pytest.raises(ValueError, match="quotes") as raised:
        add_shell(command)
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("rm a # it's old\ncp don't", "unclosed quote"),
        ("# a", "a program"),
        ("nohup a > log &", "remove the &"),
        ("a\nb& # last\n", "remove the &"),
        ("/bin/sh -c 'a &'", "remove the &"),
        ("a" * (MAX_COMMAND_LENGTH + 1), "longer"),
    ],
    ids=["quote", "comment", "background", "last line", "stored", "length"],
)
def test_invalid_command_is_refused(command, problem):
    with pytest.raises(ValueError, match=problem):
        add_shell(command)


@pytest.mark.parametrize(
    "marked",
    [
        "^app -b :${PORT:-5000} 2>&1 # it's; a comment",
        'A=\'x; y\' B=$(a && b) C="$(a "b c")" ^app -w $(nproc) "a | b"',
        "cd web && ./migrate | cat; ^$PYTHON -m app",
        "helper & ^app",
        "migrate # first\n\n^app\n# the end\n",
        "case a in\na) b;;\nesac\n^app",
        "cat <<EOF\napp\nEOF\n^app",
        "cat <<EOF && app\napp\nEOF",
        "app |\n  tee log",
        "exec app",
        "app &",
        "while true; do app; done",
        "(app; true)",
        "{ app; }",
        "trap cleanup EXIT\napp",
        "main() {\n  app\n}\nmain",
        "[[ a && b ]]",
    ],
)
def test_shell_is_replaced_by_the_last_program(marked):
    assert insert_exec(marked.replace("^", "")) == marked.replace("^", "exec ")


@pytest.mark.skipif(not shutil.which("bash", path=os.defpath), reason="needs Bash")
@pytest.mark.parametrize(
    ("line", "output"),
    [
        ('if [[ -n "$FOO" ]]; then app a; fi', "<a>\n"),
        ("app {a,b} pa$sword", "<a><b><pa>\n"),
        ("source /dev/null", ""),
    ],
)
def test_procfile_line_runs_in_bash(run, line, output):
    assert run(add_procfile_shell(line)) == (True, output)


def test_procfile_line_runs_without_bash(run, tmp_path):
    line = add_procfile_shell("app a && app $FOO")
    assert run(f"env PATH={shlex.quote(str(tmp_path))} {line}") == (True, "<a>\n<f><oo>\n")


def test_plain_procfile_line_does_not_need_bash():
    assert add_procfile_shell("app -b :$PORT") == "/bin/sh -c 'exec app -b :$PORT'"


def load(text, options=None, **environ):
    return load_configuration(options or {}, None, environ, table=tomllib.loads(text)).services[-1]


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("[service.shop]\ncommand = {}", "command"),
        (SHOP + "before = {}", "before"),
        (SHOP + "build-command = {}", "build-command"),
        (SHOP + "release-command = {}", "release-command"),
        (SHOP + "process.mail.command = {}", "process.mail.command"),
        (
            SHOP + 'process.mail.command = "a"\nprocess.mail.health-command = {}',
            "process.mail.health-command",
        ),
        (SHOP + 'cron.dump.schedule = "@daily"\ncron.dump.command = {}', "cron.dump.command"),
    ],
)
def test_every_command_of_a_file_follows_the_rule(text, key):
    for command in ("a # it's\nb", "A=1 a"):
        value = load(text.format(json.dumps(command))).settings.dump_service_options()
        for name in key.replace("-", "_").split("."):
            value = value[name]
        assert value == add_shell(command) != command

    (problem,) = load(text.format('"a *"')).list_unsafe_settings()
    assert problem.startswith(f"{key} in [service.shop]: has a lone *")

    with pytest.raises(SettingsError, match="unclosed quote"):
        load(text.format('"a && b \'c"'))


def test_flags_and_variables_follow_the_rule():
    assert load("", {"command": "a $B"}).settings.command == add_shell("a $B")
    assert load(SHOP, LB_SERVICE_SHOP_BEFORE="a && b").settings.before == "/bin/sh -c 'a && exec b'"


def test_container_may_start_with_an_argument_that_looks_like_an_assignment():
    assert load("", {"backend": "docker", "command": "mode=live"}).settings.command == "mode=live"


def test_program_that_gets_further_arguments_cannot_have_shell_syntax():
    (problem,) = load('backend = "docker"\nentrypoint = "app $s3cret"').list_unsafe_settings()
    assert_mentions(problem, "entrypoint", "quotes")
    assert "s3cret" not in problem

    options = {"acme_email": "me@example.org", "acme_host": ("example.org",), "acme_dns_command": "a | b"}
    (warning,) = load_configuration(options, None, {}).warnings
    assert_mentions(warning.message, "--acme-dns-command", "quotes")
