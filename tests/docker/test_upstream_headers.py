"""Standbys send an external server the `request-header` values of its version."""

from pathlib import Path

from loadbalancer.api.log_codes import LogCode
from tests.support.election import extend_election_timeouts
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
