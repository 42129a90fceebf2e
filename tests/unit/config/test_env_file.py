"""Env files are parsed as `docker compose config` parses them."""

import base64
import codecs
import random
import textwrap
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_settings
from loadbalancer.config.values.env_file import parse_env_file
from loadbalancer.config.values.masked_names import MASK, find_masks
from tests.support.assertions import assert_mentions, expect_error

ENVIRON = {"OURS": "from outside"}


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ('A="two words"\nB=\'x\'\nC=""', {"A": "two words", "B": "x", "C": ""}),
        ("A=value # note\nB=x#y\nC='x # y' # note", {"A": "value", "B": "x#y", "C": "x # y"}),
        ("export A=yes\nexport=1\nexportB=2", {"A": "yes", "export": "1", "exportB": "2"}),
        ('A="l1\nl2=\n\n# l3"\nB=\'m1\nm2\'\n\n  C=1', {"A": "l1\nl2=\n\n# l3", "B": "m1\nm2", "C": "1"}),
        ("A=1\nB=${A}x$A\nC=pa$$word\nD=$OURS", {"A": "1", "B": "1x1", "C": "pa$word", "D": "from outside"}),
        ("A=p$1\nB=a$)b\nC=x$\nD='$OURS $$'", {"A": "p$1", "B": "a$)b", "C": "x$", "D": "$OURS $$"}),
        ("A=$NO\nB=${NO:-x}\nC=${OURS:+y}${NO+z}", {"A": "$NO", "B": "x", "C": "y"}),
        ('E=\nA=x$E\nB="${NO}"\nC=${NO:-}', {"E": "", "A": "x", "B": "", "C": ""}),
        ("A=${NO-${OURS}}\nB=${OURS:?needed}", {"A": "from outside", "B": "from outside"}),
        (r'A="a\n\t\"\\\$OURS\q"', {"A": 'a\n\t"\\$OURS\\q'}),
        (r"A='it\'s \n'" + "\nB=it's\nC=x\\n", {"A": r"it's \n", "B": "it's", "C": r"x\n"}),
        ("OURS\nNOBODYS\nexport OURS", {"OURS": "from outside"}),
        ("A = x \nB: y\nC=u://p:q@h/?a=b\nA=2", {"B": "y", "C": "u://p:q@h/?a=b", "A": "2"}),
        ('A=${NO:-{"a":{}}}x\nB=${OURS:-{}}', {"A": '{"a":{}}x', "B": "from outside"}),
        ("A=${NO:-${NO:-${OURS}}}\nB={${NO:-x}}", {"A": "from outside", "B": "{x}"}),
        (r'A="${NO:-{\"a\":1}}"', {"A": '{"a":1}'}),
        ("", {}),
        ("# only\n  # notes", {}),
    ],
)  # fmt: skip
def test_parses_like_compose(text: str, values: dict[str, str]) -> None:
    assert parse_env_file(text, ENVIRON).values == values


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("A=1\n\na b=secret", ['line 3', 'NAME=VALUE']),
        ("KEY secret==", ['line 1', 'NAME=VALUE']),
        ("ENV LOGIN secret:1", ['line 1', 'NAME=VALUE']),
        ("=secret", ['line 1', 'NAME=VALUE']),
        ('A="1\n2"\nB="secret\nC=1', ['line 3', 'B']),
        ("A=${NO:?secret}", ['line 1', 'A', 'NO']),
    ],
)  # fmt: skip
def test_error_names_line_without_value(text: str, values: list[str]) -> None:
    with pytest.raises(ValueError, match=values[0]) as raised:
        parse_env_file(text, ENVIRON)
    assert_mentions(str(raised.value), *values)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("default", ["secret", "{secret}", "${NO:-" * 2000 + "}" * 2001], ids=len)
def test_default_without_an_end_is_an_error(default):
    (error,) = parse_env_file("A=${NO:-" + default, ENVIRON).errors
    assert_mentions(error, "line 1", "braces")
    assert "secret" not in error


def load_env_file(file: Path, text: str | bytes) -> tuple[dict[str, str], list[str]]:
    """Return the variables of replicas, and the notes for the log, of a file."""
    file.write_bytes(text if isinstance(text, bytes) else text.encode())
    notes: list[str] = []
    settings = load_settings({"env_file": (str(file),)}, None, ENVIRON, notes)
    return dict(one.split("=", 1) for one in settings.env), notes


@pytest.mark.parametrize("line", ["A=pa$$word", "A=$B", 'A="word$B"', "A=${NO:-$B}"])
def test_warns_of_a_replaced_dollar_sign_without_braces(tmp_path, line):
    _, (note,) = load_env_file(tmp_path / "env", f"B=1\nEMPTY=\n{line}\n")
    assert note.startswith(f"{tmp_path / 'env'}: A: ")
    assert "word" not in note


@pytest.mark.parametrize(
    "line",
    [
        *('A="a b"', "A='$B'", "A=1#2 ", "A=info   # or debug", 'A="a" # note', 'A="${B}"', "A=x${B}y${B}"),
        *("A=${NO:-x}", "A=${B:-x}", "A=${EMPTY:-}", r'A="a\n\"b\\"', r"A='it\'s'", "A=${OURS}"),
        *("A=#fff", "A=#fff # white", 'A="# a b"', 'A="" # empty', "A='$(date)'", "A=a$(b)", "A=$(b)c"),
    ],
)
def test_ordinary_line_gets_no_warning(tmp_path, line):
    assert load_env_file(tmp_path / "env", f"B=1\nEMPTY=\n{line}\n")[1] == []


@pytest.mark.parametrize(
    ("text", "value", "kind"),
    [
        (" # leave empty", "# leave empty", "comments"),
        (" #empty", "#empty", "comments"),
        ("#leave empty", "#leave empty", "comments"),
        ("$(cat master.key)", "$(cat master.key)", "commands"),
        ('"$(cat master.key)" # note', "$(cat master.key)", "commands"),
    ],
)
def test_warns_of_a_value_that_is_only_a_comment_or_a_command(text, value, kind):
    parsed = parse_env_file(f"MASTER={text}\n", {})
    assert (parsed.values, getattr(parsed, kind)) == ({"MASTER": value}, ["MASTER"])

    (warning,) = parsed.list_warnings("env")
    assert warning.startswith("env: MASTER: ")
    assert value not in warning


def test_reference_sees_a_variable_that_replicas_do_not_get():
    parsed = parse_env_file(
        "HOSTNAME=shop.test\nPORT=3000\nSITE=http://${HOSTNAME}:${PORT}\nPORT\nB=${PORT}", {}
    )
    assert (parsed.values, parsed.unset_braced) == ({"SITE": "http://shop.test:3000", "B": "3000"}, [])


@pytest.mark.parametrize("value", ["pa$word", "$2b$12$abcdefghijk", '{"a": "b$c"}', "$argon2id$v=19$m=64"])
def test_keeps_unset_bare_references(tmp_path: Path, value: str) -> None:
    values, (warning,) = load_env_file(tmp_path / "env", f"A={value}\nB=1\n")
    assert values == {"A": value, "B": "1"}
    assert warning.startswith(f"{tmp_path / 'env'}: A: ")
    assert value[value.index("$") :] not in warning


def test_an_unset_braced_reference_is_empty_and_is_reported() -> None:
    found = parse_env_file("X=${X}\nY=${NO:-a${NO}}\nZ=/app:$NO\nA=${NO:-}\nB='${NO}$NO'\nC=$$NO$X", {})
    assert found.values == {"X": "", "Y": "a", "Z": "/app:$NO", "A": "", "B": "${NO}$NO", "C": "$NO"}
    assert (found.unset_braced, found.unset_bare) == (["X", "Y"], ["Z"])
    assert any(note.startswith("file: X, Y: ") for note in found.list_warnings("file"))


def test_warns_about_the_name_of_an_unset_variable(tmp_path: Path) -> None:
    values, (warning,) = load_env_file(tmp_path / "env", "OURS\nA=first\nsecret\nA")
    assert values == {"OURS": "from outside", "A": "first"}
    assert_mentions(warning, "line 3")
    assert "secret" not in warning


def test_ignores_reserved_variables_with_warning(tmp_path: Path) -> None:
    values, (note,) = load_env_file(tmp_path / "env", "PORT=8080\nHOSTNAME\nA=1")
    assert values == {"A": "1"}
    assert_mentions(note, "PORT", "HOSTNAME", "--replica-port")


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_accepts_any_line_ending(tmp_path: Path, end: str) -> None:
    text = end.join(("A=1", 'B="x', 'y"', "", ""))
    assert load_env_file(tmp_path / "env", text)[0] == {"A": "1", "B": "x\ny"}


@pytest.mark.parametrize(
    "data",
    [
        codecs.BOM_UTF8 + "A=ä".encode(),
        codecs.BOM_UTF16_LE + "A=ä".encode("utf-16-le"),
        codecs.BOM_UTF16_BE + "A=ä\r\n".encode("utf-16-be"),
    ],
    ids=["UTF-8", "UTF-16-LE", "UTF-16-BE"],
)
def test_detects_encoding_from_bom(tmp_path: Path, data: bytes) -> None:
    assert load_env_file(tmp_path / "env", data) == ({"A": "ä"}, [])


def test_rejects_invalid_encoding(tmp_path: Path) -> None:
    with expect_error(SettingsError, ErrorCode.INVALID_ENVIRONMENT, "line 2", "UTF-8"):
        load_env_file(tmp_path / "env", b"A=1\nB=\xe4")


@pytest.mark.parametrize("source", [{"LB_ENV_FILE": "./shop.env"}, {}])
def test_missing_file_error_mentions_container(
    monkeypatch: pytest.MonkeyPatch, source: dict[str, str]
) -> None:
    monkeypatch.setenv("LOADBALANCER_IN_IMAGE", "1")
    with pytest.raises(SettingsError, match=r"(shop\.env|lb\.toml).*No such file or directory.*container"):
        load_settings({}, None if source else Path("./lb.toml"), source)


def test_warns_about_a_variable_inside_a_quoted_value() -> None:
    """Compose accepts this too, so it is no error."""
    parsed = parse_env_file('A="open\nSIZE=5"\nKEY="MIIB\nQQ==\n"', {})
    assert (parsed.enclosing, parsed.errors) == (["A"], [])
    assert any("NAME=VALUE" in warning for warning in parsed.list_warnings("env"))


def test_error_does_not_quote_a_line_without_a_name() -> None:
    with pytest.raises(ValueError, match="line 2") as raised:
        parse_env_file("PHRASE=correct horse\nbattery secret", {})
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("separator", ["\n", " \n  "])
@pytest.mark.parametrize("width", [60, 64, 76])
def test_wrapped_base64_gets_one_warning_and_its_end_is_masked(width, separator):
    generator = random.Random(1)
    for size in range(58, 200):
        lines = textwrap.wrap(base64.b64encode(generator.randbytes(size)).decode(), width)

        parsed = parse_env_file(f"KEY={separator.join(lines)} \nB=1\n", {})
        (warning,) = parsed.list_warnings("env")
        assert_mentions(warning, "line 2", "Base64", "quotes")
        assert parsed.errors == []

        ends = [lines[-1].rstrip("=")] if size % 3 else []
        assert [*parsed.values] == ["KEY", *ends, "B"]
        assert find_masks(parsed.values) == dict.fromkeys(ends, MASK)

        assert parse_env_file(f'KEY="{separator.join(lines)}"\n', {}).list_warnings("env") == []


@pytest.mark.parametrize(
    ("above", "line"),
    [
        *(("KEY=" + "Zx" * 32, line) for line in ("Auth0Domain=", "S3URL=", "S3A=info", "S3A=''", "\nS3A=")),
        ("KEY=" + "Zx" * 32, "HOME"),
        ("KEY=" + "Zx" * 32, "Zx" * 33 + "A="),
        ("KEY=" + "0f" * 32, "S3A="),
        ("KEY=" + "Zx" * 16, "S3A="),
        ("KEY='" + "Zx" * 32 + "'", "S3A="),
        ("HOOK=https://chat.example/" + "Zx" * 32, "S3A="),
        ("#" + "/" * 64, "S3A="),
    ],
)
def test_variable_below_a_long_line_is_no_base64(above, line):
    parsed = parse_env_file(f"{above}\n{line}\n", {"HOME": "/root"})
    assert line.strip().partition("=")[0] in parsed.values
    assert (parsed.errors, parsed.list_warnings("env")) == ([], [])


@pytest.mark.parametrize("last", ["abcd", "Zx" * 31 + "A="])
def test_base64_ends_with_a_short_or_padded_line(last):
    parsed = parse_env_file(f"KEY={'Zx' * 32}\n{last}\nNAME\n", {})
    assert (parsed.base64_lines, parsed.unset_lines) == ([2], [3])


def test_unquoted_pem_key_gets_the_advice_to_quote_it():
    with pytest.raises(ValueError, match="quotes around that whole value"):
        parse_env_file("KEY=-----BEGIN PRIVATE KEY-----\nMIIB\n-----END PRIVATE KEY-----\n", {})


@pytest.mark.parametrize("reference", ["$A", "${A}", "${A:-x}", "${B:-$A}", "${A:+$A}"])
def test_references_cannot_grow_without_limit(reference):
    doubling = f"A={reference}{reference}\n"
    assert parse_env_file("A=secret\n" + doubling * 10, {}).values == {"A": "secret" * 1024}

    with pytest.raises(ValueError, match=r"line 20: .*4,000,000") as raised:
        parse_env_file("A=secret\n" + doubling * 22, {})
    assert "secret" not in str(raised.value)


def test_large_file_is_read_whole():
    text = "".join(f"A{number}=x\n" for number in range(20_000))
    assert len(parse_env_file(text, {}).values) == 20_000
