"""Text files are read the same way, whichever editor or operating system saved them."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from analysis.simulation import algorithm, run
from analysis.simulation.command import replay_command
from analysis.simulation.settings import Settings
from loadbalancer.config.loader.custom_ring import parse_ring_option
from loadbalancer.config.values.htpasswd import read_htpasswd
from loadbalancer.config.values.text_file import NotTextError, decode_text, read_toml

SAVED_FORMS = [("", "utf-8"), *(("\ufeff", name) for name in ("utf-8", "utf-16-le", "utf-16-be"))]
BCRYPT_HASH = "$2y$04$M4.G50q2G0F6e2wyuwhbPupDREvzsyvzyfQM6sunoBjlaTfZPNrVS"
ALGORITHM = 'from analysis.simulation import Register\r\nclass Mine(Register):\r\n    """Müller"""\r\n'


@pytest.mark.parametrize(("mark", "encoding"), SAVED_FORMS)
def test_what_notepad_saves_is_decoded(mark, encoding):
    assert decode_text(f"{mark}a=ä\r\nb\rc\n".encode(encoding)) == "a=ä\nb\nc\n"


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"a\r\nb\r\xe4", "line 3 .* UTF-8"),
        (b"\xef\xbb\xbfa\n\xe4", "line 2 .* UTF-8"),
        ("a\nb".encode("utf-16")[:-1], "line 2 .* UTF-16"),
        ("a\nb".encode("utf-16-le"), "line 1 .* UTF-8"),
        ("a\nb".encode("utf-32"), "line 1 .* UTF-8"),
        (b"a\r\n" + "b\r\n".encode("utf-16-le"), "line 2 .* UTF-8"),
        ("a\r\n".encode("utf-16") + b"b=1\n", "line 2 is not UTF-16"),
        ("\ufeffa\n".encode("utf-16-be") + b"b=12\r\n", "line 2 is not UTF-16"),
        ("a\r\n".encode("utf-16") + b"b=12\r\n" + "c\r\n".encode("utf-16-le"), "line 2 is not UTF-16"),
        ("a=1".encode("utf-16") + b"\nb=1\r\n", "line 1 is not UTF-16"),
    ],
)
def test_an_encoding_is_never_guessed(data, expected):
    with pytest.raises(NotTextError, match=expected):
        decode_text(data)


@pytest.mark.parametrize(("mark", "encoding"), SAVED_FORMS)
def test_a_character_with_the_byte_of_a_line_feed_is_text(mark, encoding):
    assert decode_text(f"{mark}a=ਪੰਜਾਬੀ 上\nb".encode(encoding)) == "a=ਪੰਜਾਬੀ 上\nb"


@pytest.mark.parametrize(("mark", "encoding"), SAVED_FORMS)
def test_the_simulator_reads_what_notepad_saves(tmp_path, mark, encoding):
    (tmp_path / "mine.py").write_bytes((mark + ALGORITHM).encode(encoding))
    assert algorithm.load_algorithm(str(tmp_path / "mine.py")).node.__doc__ == "Müller"


@pytest.mark.parametrize(
    "data",
    [
        ALGORITHM.encode("cp1252"),
        ALGORITHM.encode() + "a = 1".encode("utf-16-le"),
        ALGORITHM.encode("utf-16") + b"a = 1\n",
    ],
)
def test_the_simulator_names_a_wrong_encoding(tmp_path, data):
    (tmp_path / "mine.py").write_bytes(data)
    with pytest.raises(algorithm.AlgorithmError, match="as UTF-8"):
        algorithm.load_algorithm(str(tmp_path / "mine.py"))


@pytest.mark.parametrize(("mark", "encoding"), SAVED_FORMS)
def test_a_ring_file_is_read_as_notepad_saves_it(tmp_path, mark, encoding):
    (tmp_path / "ring.py").write_bytes(f"{mark}def hash_key(r): return r  # Müller\n".encode(encoding))
    assert parse_ring_option(str(tmp_path / "ring.py")).source.endswith("# Müller\n")


def test_a_trace_redirected_by_powershell_can_be_replayed(tmp_path: Path) -> None:
    trace = run.simulate(Settings(algorithm="majority", steps=20)).trace
    (tmp_path / "trace").write_text("\r\n".join(trace), encoding="utf-16")
    result = CliRunner().invoke(replay_command, [str(tmp_path / "trace"), str(tmp_path / "out.html")])
    assert result.exit_code == 0, result.output
    assert (tmp_path / "out.html").exists()


@pytest.mark.parametrize("comment", [":Ann Smith", ":", " : admin: yes"])
def test_a_users_file_may_have_a_comment_field(tmp_path: Path, comment: str) -> None:
    (tmp_path / "users").write_text(f"ann:{BCRYPT_HASH}{comment}\n")
    assert read_htpasswd(str(tmp_path / "users")) == [f"ann:{BCRYPT_HASH}"]


@pytest.mark.parametrize(
    ("text", "position", "character"),
    [
        ("command = \u201capp\u201d", "line 1, column 11", "U+201C"),
        ('# \u201cnote\u201d\na = "\u2018"\ncommand = "app\u201d', "line 3, column 15", "U+201D"),
        ("replicas\u00a0= 2", "line 1, column 9", "U+00A0"),
        ("drain\u2013timeout = 2", "line 1, column 6", "U+2013"),
    ],
)
def test_a_toml_error_names_a_typographic_character(
    tmp_path: Path, text: str, position: str, character: str
) -> None:
    (tmp_path / "lb.toml").write_text(text)
    with pytest.raises(ValueError, match=position) as caught:
        read_toml(tmp_path / "lb.toml")
    assert character in str(caught.value)


def test_typographic_quotes_in_a_toml_string_are_not_blamed(tmp_path: Path) -> None:
    (tmp_path / "lb.toml").write_text('a = "\u201cx\u201d"\nb =')
    with pytest.raises(ValueError, match=r"lb\.toml") as caught:
        read_toml(tmp_path / "lb.toml")
    assert "U+" not in str(caught.value)
