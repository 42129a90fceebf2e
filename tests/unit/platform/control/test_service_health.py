"""`/lb/health` covers all services, and the manual names the path that covers only `default`."""

from pathlib import Path

import pytest

from tests.support.control.rig import ControlPlaneRig, service_table

DEFAULT_HEALTH = "/lb/services/default/health"


@pytest.mark.virtual_time
async def test_default_health_fails_while_other_service_is_up(world: ControlPlaneRig) -> None:
    await world.start('image = "bad"\nreplicas = 1\n' + service_table("api"))
    assert [(await world.admin_request("GET", path))[0] for path in ("/lb/health", DEFAULT_HEALTH)] == [
        200,
        503,
    ]


def test_docs_name_default_health_path() -> None:
    assert DEFAULT_HEALTH in (Path(__file__).parents[4] / "docs/reference/monitoring.md").read_text()
