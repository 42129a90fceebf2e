"""A file that nests too deeply gets an error instead of exhausting the parser."""

import pytest

from loadbalancer.config.values.text_file import MAX_CONFIG_FILE_BYTES, read_toml


@pytest.mark.parametrize(
    "text",
    [
        "a = " + "[" * 5000 + "]" * 5000,
        "a = " + "[" * 99 + "]" * 99,
        "a." * 20_000 + "a = 1",
        "[" + '"=".' * 20_000 + "a]",
    ],
    ids=["beyond the parser", "within the parser", "dotted key", "quoted table name"],
)
def test_deep_nesting_is_refused(tmp_path, text):
    (tmp_path / "lb.toml").write_text(text)
    with pytest.raises(ValueError, match=r"lb\.toml.* 50 "):
        read_toml(tmp_path / "lb.toml")


def test_dots_in_values_and_comments_do_not_count(tmp_path):
    (tmp_path / "lb.toml").write_text(f'a = "{"." * 99}" # {"." * 99}\nb = {[0.5] * 99}')
    assert read_toml(tmp_path / "lb.toml") == {"a": "." * 99, "b": [0.5] * 99}


@pytest.mark.parametrize("line", ["k{}=1", "[t{}]", "t{}.a.a.a.a=1", "k{}=[1,1,1,1]"])
def test_too_many_items_are_refused(tmp_path, line):
    count = 200_001 if len(line) < 9 else 50_000
    (tmp_path / "lb.toml").write_text("\n".join(map(line.format, range(count))))

    with pytest.raises(ValueError, match="200,000 keys"):
        read_toml(tmp_path / "lb.toml")


def test_huge_file_is_refused(tmp_path):
    with (tmp_path / "lb.toml").open("wb") as file:
        file.truncate(MAX_CONFIG_FILE_BYTES + 1)

    with pytest.raises(ValueError, match=f"{MAX_CONFIG_FILE_BYTES:,}"):
        read_toml(tmp_path / "lb.toml")


@pytest.mark.parametrize(
    "text", ['a = "' + '\\"' * 1_000_000, 'a = """' + '\\"""\n' * 500_000], ids=["line", "lines"]
)
def test_long_unclosed_string_is_refused(tmp_path, text):
    """A search from each of its quotes would take hours."""
    (tmp_path / "lb.toml").write_text(text)
    with pytest.raises(ValueError, match="not valid TOML"):
        read_toml(tmp_path / "lb.toml")
