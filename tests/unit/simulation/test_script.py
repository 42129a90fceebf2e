"""The text form of scripts."""

import pytest

from analysis.simulation.script import format_script, parse_script


def test_repeated_step_has_consecutive_values() -> None:
    steps = parse_script("n2:write=-1@30*3")["c1"]
    assert steps == [("n2", "write", value, 30) for value in (-1, 0, 1)]


def test_only_consecutive_values_at_one_node_are_joined() -> None:
    clients = parse_script("n1:add=1,n1:add=2,n1:add=2,n2:add=3/n1:read,n1:read,n1:read@5")
    assert format_script(list(clients.values())) == "n1:add=1*2,n1:add=2,n2:add=3/n1:read*2,n1:read@5"


@pytest.mark.parametrize("script", ["n1:read*0", "n1:read*100000", "n1:read*", "n1:write=-"])
def test_invalid_step_is_rejected(script: str) -> None:
    with pytest.raises(ValueError, match="n1:"):
        parse_script(script)
