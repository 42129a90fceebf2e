"""Which formats are read, and what happens to the others."""

import copy
import json

import pytest

from loadbalancer.backends.process.state_storage import FileStorage
from loadbalancer.fleet.model.storage import StateCorruptedError
from loadbalancer.migrations.formats import (
    FORMAT,
    NewerFormatError,
    decode_document,
    encode_document,
    is_outdated,
    migrate,
)
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import DesiredServiceList

each_kind = pytest.mark.parametrize("kind", [DesiredService, DesiredServiceList])


@pytest.mark.parametrize(("number", "applied"), [({}, [1, 2]), ({"format": 2}, [2]), ({"format": 3}, [])])
def test_steps_run_from_the_stored_format(number, applied):
    steps = {start: lambda document, start=start: document["steps"].append(start) for start in (1, 2)}
    document = {"steps": [], **number}
    original = copy.deepcopy(document)

    assert migrate(document, steps) == {"format": FORMAT, "steps": applied}
    assert document == original


@each_kind
def test_saved_text_has_the_current_format(kind):
    state = kind(recovery="damage")
    assert not is_outdated(json.loads(state.serialize()))
    assert kind.parse(state.serialize()) == kind.from_document(state.to_document()) == state


@each_kind
async def test_newer_format_is_refused_although_an_older_copy_is_intact(kind, tmp_path):
    storage = FileStorage(tmp_path / "state.json")
    await storage.write_state(kind().serialize())
    (tmp_path / "state.json").write_text(json.dumps({"format": FORMAT + 1}))

    with pytest.raises(NewerFormatError, match=r"has format 4, .* up to 3; .* upgrade loadbalancer"):
        await kind.load(storage)


@each_kind
@pytest.mark.parametrize(
    "text",
    [
        "[]",
        "{",
        '{"format": "3"}',
        '{"format": 0}',
        '{"format": 3}',
        '{"format": 3, "state": []}',
        "[" * 100_000,
    ],
    ids=lambda text: text[:30],
)
def test_malformed_text_is_damage(kind, text):
    with pytest.raises(StateCorruptedError):
        kind.parse(text)


def test_error_of_a_step_quotes_no_value():
    with pytest.raises(ValueError, match=r"^unexpected structure in format 2: KeyError$"):
        migrate({}, {2: lambda document: document["hunter2"]})


def test_a_stored_text_has_the_number_only_outside_the_state():
    assert json.loads(encode_document({"format": FORMAT, "current": 1}))["state"] == {"current": 1}


def test_no_format_has_the_number_0():
    with pytest.raises(ValueError, match="number of a format"):
        decode_document('{"format": 0}')
