"""A quick, fixed sample of the grid. `make grid` runs a larger one."""

import argparse
import random

import pytest

from loadbalancer.routing.policy_table import POLICIES
from tests.support.grid import blameless
from tests.support.grid.__main__ import read_policy, read_setting
from tests.support.grid.cells import HARMLESS_FAULTS, OPEN_PATHS, SLOW_READS, Cell
from tests.support.grid.chart import count_verdicts, save_chart
from tests.support.grid.measurement import Measurement, measure, run_product

pytestmark = pytest.mark.slow

# These policies ignore the load, or count open requests on purpose. Any new policy is tested.
EXEMPT = {"round-robin", "weighted-round-robin", "random", "least-connections"}
STEERED = [name for name in POLICIES if name not in EXEMPT]

CELLS = [
    "tokens-post hot-key healthy three",
    "tokens-grpc hot-key healthy three",
    "tokens+quick hot-key healthy three",
    "tokens-post none blip three",
    "pages+sockets none healthy three+add",
    "pages+post-subscriptions none one-500 three+add",
    "pages+polls none broken-page primary+backup",
    "pages none one-stuck primary+backup",
    "pages+polls none one-stuck primary+backup",
    "pages users two-500 two+backup",
    "pages sticky one-500-but-static three",
    "pages none one-stuck-but-static three files",
    "pages users one-stuck-but-static two+backup files",
    "images none one-stuck three",
    "pages users blocking-request two+backup files",
]


@pytest.mark.parametrize("name", CELLS)
def test_cell_loses_about_as_few_requests_as_its_reference(name):
    result = measure(Cell(*name.split()), seed=1)

    assert not result.is_behind, str(result)
    assert result.violations == []


@pytest.mark.parametrize(
    "name",
    [
        "pages none outage-2s three+backup model-server-guide",
        "pages none crawler three+backup model-server-guide",
        "pages none shed-burst three+backup retries",
        "pages sticky outage-15s three+backup defaults",
        "pages sticky broken-widget three defaults",
        "images sticky hanging-page primary+backup defaults",
    ],
)
def test_blameless_fault_costs_nothing_lasting(name):
    *cell, profile = name.split()
    costs, violations = blameless.run_cell(Cell(*cell), profile, seed=1)

    # The longest fault leaves about 90 late requests.
    assert costs.sent_late > 80
    assert costs.lost_late <= 0.01 * costs.sent_late
    assert (costs.moved_late, violations) == (0, [])


@pytest.mark.parametrize("policy", ["consistent-hash", "round-robin"])
def test_slow_reads_stay_in_their_queues_on_servers_with_one_thread(policy):
    result = measure(SLOW_READS, 1, policy)

    assert result.lost == 0
    assert not result.is_wasteful, str(result)


def test_added_replica_does_not_get_all_sticky_clients_beside_subscriptions_by_post():
    visitors, product = run_product(
        Cell("pages+post-subscriptions", "sticky", "healthy", "three+changes"), 301
    )

    assert (visitors.lost, product.violations) == (0, [])


def test_hedges_count_as_repeated_requests():
    cell = Cell("pages", "none", "healthy", "three")

    assert measure(cell, 1).repeated == 0 < measure(cell, 1, settings={"hedge-after": 1}).repeated


@pytest.mark.sampled(4)
@pytest.mark.parametrize("seed", range(40))
def test_healthy_replicas_with_spare_capacity_serve_every_page(seed):
    rng = random.Random(seed)
    traffic, keys = rng.choice(sorted(OPEN_PATHS)), rng.choice(["none", "some-ids"])
    cell = Cell(traffic, keys, rng.choice(HARMLESS_FAULTS), "three+changes")

    for policy in ["round-robin", *STEERED]:
        visitors, product = run_product(cell, seed, policy)
        assert (visitors.lost, product.violations) == (0, []), f"{policy} in {cell}"
        assert len(product.serving_replicas) >= 3


def test_policy_file_that_overloads_a_replica_is_behind(tmp_path):
    path = tmp_path / "my.py"
    path.write_text("def pick(key, replicas): return replicas[0]")

    assert measure(Cell("pages", "none", "healthy", "three"), 1, read_policy(str(path))).is_behind


def test_policy_file_that_raises_is_a_violation(tmp_path):
    path = tmp_path / "my.py"
    path.write_text("def pick(key, replicas): return 1 / 0")

    assert measure(Cell("tokens-post", "none", "healthy", "three"), 1, read_policy(str(path))).violations


@pytest.mark.parametrize("text", ["retry-on=500", "eject-time=60", "eject-after=2"])
def test_option_changes_the_losses_but_not_the_reference(text):
    cell = Cell("pages", "none", "one-500", "primary+backup")
    plain, tuned = measure(cell, 1), measure(cell, 1, settings=dict([read_setting(text)]))

    assert tuned.lost < plain.lost
    assert tuned.reference == plain.reference


def test_concurrency_limit_spreads_the_get_streams_of_a_hot_key():
    cell = Cell("tokens-get", "hot-key", "healthy", "three")
    settings = {"max-concurrency": 8, "queue-timeout": 5}

    assert measure(cell, 1, settings=settings).lost == 0 < measure(cell, 1).lost


@pytest.mark.parametrize("text", ["compress=true", "retry-on", "eject-time=soon"])
def test_unusable_option_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match=text):
        read_setting(text)


def test_chart_counts_each_cell_by_its_verdict(tmp_path):
    cell = Cell("pages", "none", "one-500", "three")
    results = [Measurement(cell, 100, lost, 10, []) for lost in (0, 7, 13, 14, 20, 50)]

    assert count_verdicts(results, "pages") == {"behind": 3, "level": 2, "ahead": 1}
    assert not any(count_verdicts(results, "three+add").values())

    save_chart(results, tmp_path / "grid.svg")
    assert "one-500" in (tmp_path / "grid.svg").read_text()
