"""What each release has left in a Swarm opens whole. The data is in `tests/frozen`."""

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.frozen.backups import thaw_backup
from tests.support.frozen.documents import FROZEN, list_releases, read_document, sample_releases
from tests.support.frozen.swarm import list_values, make_load_balancer, observe, thaw_objects
from tests.support.harness import loadbalancer
from tests.support.swarm.engines import SwarmLoadBalancer


@pytest.mark.sampled
@pytest.mark.parametrize("release", sample_releases(list_releases("swarm")[::-1]))
def test_a_state_is_adopted_twice_and_rolls_back(anchor, release):
    values = list_values(anchor)
    expected = read_document(FROZEN / "swarm" / release / "expected.json", values)
    thaw_objects(anchor, read_document(FROZEN / "swarm" / release / "state.json", values))
    services = {*anchor.engines.services(anchor.name).values()}

    lb = make_load_balancer(anchor, release)
    with lb:
        assert observe(lb) == expected["started"]
        lb.wait_for(LogCode.STATE_UPGRADED)
        lb.kill()

    with lb:
        assert observe(lb) == expected["started"]
        assert {*anchor.engines.services(anchor.name).values()} == services

        assert lb.call("DELETE", "/lb/deploy").status == 202
        assert observe(lb) == expected["rolled_back"]


@pytest.mark.sampled
@pytest.mark.parametrize("release", list_releases("swarm-backups", "backup.json")[::-1])
def test_a_backup_is_restored_starts_again_and_rolls_back(anchor, tmp_path, release):
    folder, values, docker = FROZEN / "swarm-backups" / release, list_values(anchor), anchor.engines.docker
    expected = read_document(folder / "expected.json", values)
    backup = thaw_backup(folder, tmp_path / "backup.tar", values, docker)

    lb = SwarmLoadBalancer(anchor, replicas=None)
    with lb:
        assert_succeeds(lb.run_in_network(lambda: loadbalancer("restore", str(backup), "--url", url_of(lb))))
        assert observe(lb) == expected["started"]
        lb.kill()

    with lb:
        assert observe(lb) == expected["started"]
        assert lb.call("DELETE", "/lb/deploy").status == 202
        assert observe(lb) == expected["rolled_back"]

    if tags := docker("images", "--format={{.Repository}}:{{.Tag}}", f"*-built:{anchor.name}-*").split():
        docker("rmi", *tags)
