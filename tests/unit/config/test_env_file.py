"""Env files are parsed as `docker compose config` parses them."""

import base64
import codecs
import textwrap
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.sources import SettingsError, load_settings
from loadbalancer.config.values.env_file import parse_env_file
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


def load_env_file(file: Path, text: str | bytes) -> tuple[dict[str, str], list[str]]:
    """Return the variables of replicas, and the notes for the log, of a file."""
    file.write_bytes(text if isinstance(text, bytes) else text.encode())
    notes: list[str] = []
    settings = load_settings({"env_file": (str(file),)}, None, ENVIRON, notes)
    return dict(one.split("=", 1) for one in settings.env), notes


def test_warns_about_transformed_values(tmp_path: Path) -> None:
    file = tmp_path / "shop.env"
    values, (note,) = load_env_file(file, "A=\"a b\"\nB='$x'\nC=1#2 \n")
    assert values == {"A": "a b", "B": "$x", "C": "1#2"}
    assert note.startswith(f"{file}: A, B: ")
    values, (note,) = load_env_file(file, "A=pa$$word\nB=x #1\nC=1")
    assert values == {"A": "pa$word", "B": "x", "C": "1"}
    assert note.startswith(f"{file}: A, B: ")
    assert_mentions(note, "#", "$")
    assert "word" not in note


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
@pytest.mark.parametrize(("width", "size"), [(64, 49), (64, 64), (64, 72), (64, 80), (76, 80)])
def test_wrapped_base64_needs_quotes(width, size, separator):
    first, last = textwrap.wrap(base64.b64encode((b"secret " * 20)[:size]).decode(), width)

    (error,) = parse_env_file(f"KEY={first}{separator}{last} \nB=1\n", {}).errors
    assert_mentions(error, "line 2", "Base64", "quotes")
    assert last.rstrip("=") not in error

    assert parse_env_file(f'KEY="{first}\n{last}"\nB=1\n', {}).errors == []


@pytest.mark.parametrize(
    ("key", "line"),
    [
        *(
            ("Zx" * 32, line)
            for line in ("S3A=", "s3a=", "RedisDb=", "S3Url=", "S3a=info", "S3a=''", "\nS3a=")
        ),
        ("0f" * 32, "S3a="),
        ("Zx" * 16, "S3a="),
    ],
)
def test_variable_after_a_key_is_no_base64(key, line):
    parsed = parse_env_file(f"KEY={key}\n{line}\n", {})
    assert (len(parsed.values), parsed.errors) == (2, [])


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
