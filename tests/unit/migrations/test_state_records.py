"""The records in which releases before 1.0 kept their state."""

import json

import pytest

from loadbalancer.migrations.state_records import LABEL_RECORD, LABEL_SLEEP, StateRecord, convert_records

OLD = json.dumps({"number": 1, "spec": {"env": ["KEY", "LOST"]}})
PROGRESS = {"id": 1, "stage": "baking", "since": "now", "reason": None, "batch": 1, "canary": 1, "bake": 9}


def make_progress(order, variables=(), **progress):
    labels = {
        LABEL_RECORD: "shop",
        "loadbalancer.record.order": str(order),
        "loadbalancer.record.progress": json.dumps(PROGRESS | progress),
        "loadbalancer.record.new": json.dumps({"number": 2, "spec": {"env": variables}}),
        "loadbalancer.spec": OLD,
    }
    return StateRecord(labels, {"KEY": "1"})


def test_without_a_record_only_the_replica_count_is_known():
    assert convert_records([], {}) == ""
    assert json.loads(convert_records([], {"loadbalancer.replicas": "3"})) == {"asked": 3}


def test_a_fleet_that_was_scaled_to_zero_keeps_its_version():
    sleep = StateRecord({LABEL_SLEEP: "shop", "loadbalancer.spec": OLD}, {"KEY": "1", "PATH": "/bin"})
    state = json.loads(convert_records([make_progress(1), sleep], {}))
    assert (state["members"], state["versions"]) == ([], [{"number": 1, "spec": {"env": [["KEY", "1"]]}}])


@pytest.mark.parametrize(("variables", "incomplete"), [([], []), (["KEY"], [2])])
def test_the_newest_record_has_the_deployment(variables, incomplete):
    records = [make_progress(9, stage="replacing"), make_progress(10, variables)]
    state = json.loads(convert_records(records, {}))
    assert (state["deployment"], state["incomplete"]) == (PROGRESS | {"old": 1, "new": 2}, incomplete)
