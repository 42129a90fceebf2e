"""A running project keeps serving while it grows, with containers."""

import json
from pathlib import Path

from analysis.harness.docker_cli import remove_fleet_state
from tests.support.assertions import assert_mentions
from tests.support.docker.user_project import BASE_IMAGE, UserProject
from tests.support.growing_project import check_growing_project
from tests.support.harness import LoadBalancer
from tests.support.sites import ComposeSite, ProjectSite, SiteVersion


def test_an_image_grows(fleet: str, tmp_path: Path) -> None:
    with LoadBalancer("--backend", "docker", "--empty", "--fleet", fleet, replicas=None) as lb:
        check_growing_project(ProjectSite(lb, tmp_path, "python"), tmp_path, "python", image=BASE_IMAGE)
    for service in ("shop", "api"):
        remove_fleet_state(f"{fleet}.{service}")


def test_a_compose_project_shows_its_plan_before_the_first_change(project: UserProject) -> None:
    site = ComposeSite(project)
    variables = {"VERSION": "one", "PAGE": "/"}
    site.up(SiteVersion("strict_settings", variables, {"bake": 0}))

    # A global key replaces the load balancer, so the complete plan comes only from its successor.
    cron = {"nightly": {"schedule": "0 3 * * *", "command": "web"}}
    keys = {"bake": 0, "host": "shop.test", "cron": cron, "access-log": True}
    site.write(SiteVersion("strict_settings", variables, keys))
    output = site.run("up", "--dry-run")
    assert_mentions(output, "host (added)", "cron.nightly (added)", "will get 404")
    assert "heartbeat-host" not in output

    # A failed migration ends `up` before the successor starts.
    model = json.loads((project.directory / "compose.yaml").read_text())
    model["services"]["migrate"] = {"image": BASE_IMAGE, "command": "false"}
    model["services"]["web"]["depends_on"] = {"migrate": {"condition": "service_completed_successfully"}}
    project.write("compose.yaml", json.dumps(model))
    assert "will get 404" in site.run("up", status=1)

    site.write(SiteVersion("strict_settings", variables, keys))
    assert site.run("up").count("will get 404") == 1
    assert site.get("/").body == b"one"
