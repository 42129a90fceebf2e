"""The variables and message fields of a detailed trace."""

import json
import random
from dataclasses import dataclass

import pytest

from analysis.simulation import algorithm, inspection
from analysis.simulation.faults import Draws
from analysis.simulation.inspection import NodeInspector
from analysis.simulation.run import Settings, simulate


def apply_changes(view, changes):
    """Update a mapping from each variable to the texts of its cells, as the page does."""
    for change in changes:
        cells = view.setdefault(change["name"], {})
        for key, cell in change.get("cells", {}).items():
            if cell is None:
                del cells[key]
            else:
                cells[key] = cell["text"]
        if change["kind"] is None:
            del view[change["name"]]
    return view


def inspect(storage, node=None):
    return apply_changes({}, NodeInspector().find_changes(storage, node))


def test_collections_and_nested_values_become_cells():
    assert inspect({"n": 1, "seen": {2}, "sums": {"n1": 3}, "topics": {"news": ["a", "b"]}}) == {
        "n": {"": "1"},
        "seen": {"2": "2"},
        "sums": {"n1": "3"},
        "topics.news": {"0": "a", "1": "b"},
    }


def test_types_can_be_told_apart():
    assert inspect({"version": (3, "n1"), "log": (3, 4), "keys": {1: None, "1": "None"}}) == {
        "version": {"": "(3, 'n1')"},
        "log": {"0": "3", "1": "4"},
        "keys": {"1": "None", "'1'": "'None'"},
    }


def test_changes_add_up_to_the_current_state():
    rng, inspector, view = random.Random(1), NodeInspector(), {}
    inner, log, table = [], [], {}
    storage = {"log": log, "table": table}
    edits = [
        lambda: log.append(rng.choice([1, True, "a", (1, inner), inner])),
        lambda: inner.append(0),
        lambda: table.update({rng.randrange(9): rng.choice([1, 2, inner])}),
        lambda: storage.update(other=rng.choice([None, [1], {1}, {0: 1}, ()])),
        lambda: storage.pop("other", None),
        lambda: rng.choice([inner, log, table]).clear(),
        log.reverse,
    ]

    for _ in range(500):
        rng.choice(edits)()
        assert apply_changes(view, inspector.find_changes(storage, None)) == inspect(storage)
        assert inspector.find_changes(storage, None) == []


def test_each_entry_of_a_growing_log_is_formatted_once(monkeypatch):
    monkeypatch.setattr(inspection, "MAX_CELLS", 20)
    monkeypatch.setattr(inspection, "MAX_ITEMS", 10)
    formatted = []

    @dataclass(frozen=True)
    class Entry:
        term: int

        def __str__(self):
            formatted.append(self.term)
            return "entry"

    inspector, log = NodeInspector(), []
    for term in range(30):
        log.append(Entry(term))
        (change,) = inspector.find_changes({"log": log}, None)

    assert formatted == list(range(30))
    assert change["length"] == 30
    assert change["cells"] == {"19": None, "29": {"text": "entry", "fields": {"term": "29"}}}


def test_attributes_are_public_or_listed_and_cannot_fail():
    class Unprintable:
        def __str__(self):
            raise ValueError

    class Mine:
        def __init__(self):
            self.count, self._hidden, self.value, self.cycle = 1, 2, Unprintable(), []
            self.cycle.append(self.cycle)

    assert list(inspect({}, Mine())) == ["count", "value", "cycle"]

    Mine.shown_attributes = ("_hidden", "missing")
    assert inspect({}, Mine()) == {"_hidden": {"": str(Mine()._hidden)}}


@pytest.mark.slow
@pytest.mark.parametrize("name", algorithm.list_builtin_algorithms())
def test_details_do_not_change_a_run(name):
    settings, plain = Settings(name, steps=300, draws=Draws(crashes=1, pauses=1)), []
    simulate(settings, record=False, listener=plain.append)

    detailed = [json.loads(line) for line in simulate(settings).trace]

    assert any(event["e"] == "variables" for event in detailed)
    assert plain == [
        {key: value for key, value in event.items() if key not in ("fields", "detailed", "endpoints")}
        for event in detailed
        if event["e"] != "variables"
    ]
