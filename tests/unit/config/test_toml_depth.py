"""A file that nests too deeply gets an error instead of exhausting the parser."""

import pytest

from loadbalancer.config.values.text_file import MAX_TEXT_BYTES, read_toml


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


def test_huge_file_is_refused(tmp_path):
    with (tmp_path / "lb.toml").open("wb") as file:
        file.truncate(MAX_TEXT_BYTES + 1)

    with pytest.raises(ValueError, match=f"{MAX_TEXT_BYTES:,}"):
        read_toml(tmp_path / "lb.toml")
