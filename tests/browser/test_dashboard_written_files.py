"""The dashboard's dialogs name the data that their actions would delete with a container."""

import pytest
from playwright.async_api import expect

from analysis.harness.docker_cli import docker
from tests.support.browser.dashboard import action_button, open_dashboard, replica_row
from tests.support.browser.pages import check_layout_and_accessibility
from tests.support.deployments import assert_succeeds, url_of
from tests.support.docker.engine import list_containers, new_fleet, skip_without_engine
from tests.support.docker.user_project import BASE_IMAGE
from tests.support.harness import LoadBalancer, loadbalancer

pytestmark = pytest.mark.asyncio(loop_scope="session")

CONFIG = f"""
backend = "docker"
image = "{BASE_IMAGE}"
command = "python3 -m http.server $PORT"
heartbeat-path = "/"
bake = 0
stop-timeout = 1

[process.mail]
command = "sleep 1000"
health-command = "true"
"""


@pytest.fixture(scope="module")
def lb(chromium, tmp_path_factory):
    """Two versions of a site, in which `Server-1` has an upload, and the worker has a database."""
    skip_without_engine()
    config = tmp_path_factory.mktemp("site") / "lb.toml"
    config.write_text(CONFIG)

    with new_fleet() as fleet, LoadBalancer("--config", str(config), "--fleet", fleet, replicas=2) as lb:
        assert_succeeds(loadbalancer("deploy", "--url", url_of(lb), "--env", "A=1"))
        for container in list_containers(fleet):
            if "Server-1" in container or "mail" in container:
                file = "/data/jobs.db" if "mail" in container else "/uploads/a.jpg"
                docker("exec", container, "sh", "-c", f"mkdir $(dirname {file}) && echo 1 >{file}")
        yield lb


@pytest.mark.parametrize(
    ("button", "named", "unnamed"),
    [
        ('tr[data-hostname="Server-1"] [data-act=restart]', "/uploads/", "jobs.db"),
        ('tr[data-hostname="Server-1"] [data-act=remove]', "/uploads/", "jobs.db"),
        ("header [data-action=remove]", "/uploads/", "jobs.db"),
        ("[data-act=restart-worker]", "jobs.db", "/uploads/"),
        ("[data-act=scale]", "jobs.db", "/uploads/"),
        ("header [data-action=deploy]", "/uploads/", "Server-2"),
        ("header [data-action=roll-back]", "/uploads/", "Server-2"),
    ],
)
async def test_dialog_names_the_data_of_its_replicas(page, lb, button, named, unnamed):
    await page.set_viewport_size({"width": 1366, "height": 650})
    await open_dashboard(page, lb)
    await page.locator(button).click()

    warning = page.get_by_role("dialog").get_by_role("alert")
    await expect(warning).to_contain_text(named)
    await expect(warning).to_contain_text("disposable")
    await expect(warning).not_to_contain_text(unnamed)
    await expect(warning).to_be_in_viewport(ratio=1)
    await check_layout_and_accessibility(page)


async def test_replica_without_data_gets_no_warning(page, lb):
    await open_dashboard(page, lb)
    async with page.expect_response("**/discarded-files?*") as response:
        await replica_row(page, "Server-2").locator("[data-act=restart]").click()

    assert (await (await response.value).json())["message"] == {"notes": []}
    await expect(page.locator(".written-files")).to_be_empty()


async def test_slow_or_failed_check_is_shown_and_blocks_nothing(page, lb, complaints):
    routes = []
    await page.route("**/discarded-files?*", lambda route: routes.append(route), times=1)
    await open_dashboard(page, lb)
    await action_button(page, "remove").click()

    dialog = page.get_by_role("dialog")
    await expect(dialog.get_by_role("alert")).to_contain_text("Looking for files")
    await expect(dialog.locator("button[type=submit]")).to_be_enabled()

    await routes[0].fulfill(status=503, json={"message": "the engine is down"})
    await expect(dialog.get_by_role("alert")).to_contain_text("the engine is down")
    complaints.clear()
