"""The upgrade from the real 1.14.0 in a Swarm, and the return to it."""

from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.swarm.engines import OverlayNetwork, SwarmLoadBalancer
from tests.support.upgrades import SwitchedInstallation


def test_the_earlier_release_starts_again_only_after_a_revert(anchor: OverlayNetwork, tmp_path: Path) -> None:
    def list_ids() -> list[str]:
        return [replica["id"] for replica in lb.state().values()]

    installation = SwitchedInstallation(tmp_path)
    lb = SwarmLoadBalancer(anchor, "--on-exit", "keep", replicas=1)
    lb.wrap("env", *(f"{name}={value}" for name, value in installation.env.items()))

    with lb:
        ids = list_ids()
        assert lb.stop() == 0
        installation.upgrade()
        lb.start()
        lb.wait_for(LogCode.STATE_UPGRADED)
        assert lb.stop() == 0

        installation.downgrade()
        with pytest.raises(AssertionError, match="SAVED BY RELEASE"):
            lb.start()

        installation.upgrade()
        lb.start()
        assert lb.call("POST", "/lb/revert-upgrade").status == 200
        assert lb.stop() == 0

        installation.downgrade()
        lb.add_options("--on-exit", "remove")
        lb.start()
        assert (lb.call("GET", "/home").status, list_ids()) == (200, ids)
