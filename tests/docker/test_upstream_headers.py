"""Standbys send an external server the `request-header` values of its version."""

from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.election import extend_election_timeouts
from tests.support.releases import WITH_PROCESS_TYPES
from tests.support.upstream_headers import expect, run, run_site


def test_standby_keeps_the_key_of_a_restored_version(fleet: str, tmp_path: Path) -> None:
    options = ("--backend", "docker", "--fleet", fleet, "--standby")
    with run_site(tmp_path) as site:
        site.configure("a", "secret-a")
        with (
            extend_election_timeouts(site.make_load_balancer(*options)) as leader,
            extend_election_timeouts(site.make_load_balancer(*options)) as standby,
        ):
            expect(standby, "a secret-a")
            assert site.apply(leader, "b", "secret-b") == 0
            expect(standby, "b secret-b")
            assert run(leader, "rollback").returncode == 0
            expect(standby, "a secret-a")
            assert leader.stop() == 0
            standby.wait_for(LogCode.LEADERSHIP_ACQUIRED)
            standby.wait_for(LogCode.REPLICA_UP)
            expect(standby, "a secret-a")
        assert site.received == {"a secret-a", "b secret-b"}


@pytest.mark.sampled
@pytest.mark.parametrize(
    "releases", [("", WITH_PROCESS_TYPES), (WITH_PROCESS_TYPES, "")], ids=["old standby", "old leader"]
)
def test_mixed_releases_send_the_key(fleet: str, tmp_path: Path, releases: tuple[str, str]) -> None:
    options = ("--backend", "docker", "--fleet", fleet, "--standby")
    with run_site(tmp_path) as site:
        site.configure("a", "secret-a")
        with (
            site.make_load_balancer(*options, release=releases[0]) as leader,
            site.make_load_balancer(*options, release=releases[1]) as standby,
        ):
            expect(standby, "a secret-a")
            assert leader.stop() == 0
            standby.wait_for(LogCode.LEADERSHIP_ACQUIRED)
            standby.wait_for(LogCode.REPLICA_UP)
            expect(standby, "a secret-a")
            standby.assert_not_logged(LogCode.CONFIG_CHANGE_DEPLOYING)
        assert site.received == {"a secret-a"}
