"""The dashboard's dialogs name the data that their actions would delete with a container."""

import asyncio

import pytest
from playwright.async_api import expect

from analysis.harness.docker_cli import docker
from tests.support.browser.dashboard import action_button, expect_success, open_dashboard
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


def write_file(fleet, hostname, path):
    (container,) = (name for name in list_containers(fleet) if hostname in name)
    docker("exec", container, "sh", "-c", f"mkdir $(dirname {path}) && echo 1 >{path}")


@pytest.fixture(scope="module")
def fleet(chromium):
    skip_without_engine()
    with new_fleet() as fleet:
        yield fleet


@pytest.fixture(scope="module")
def lb(fleet, tmp_path_factory):
    """Two versions of a site. `Server-1` has an upload, `Server-2` a file, and the worker a database."""
    config = tmp_path_factory.mktemp("site") / "lb.toml"
    config.write_text(CONFIG)

    with LoadBalancer("--config", str(config), "--fleet", fleet, replicas=3) as lb:
        assert_succeeds(loadbalancer("deploy", "--url", url_of(lb), "--env", "A=1"))
        write_file(fleet, "Server-1", "/uploads/a.jpg")
        write_file(fleet, "Server-2", "/data/todos.json")
        write_file(fleet, "mail", "/data/jobs.db")
        yield lb


@pytest.mark.parametrize(
    ("button", "named", "unnamed"),
    [
        ('tr[data-hostname="Server-1"] [data-act=remove]', "/uploads/", "jobs.db"),
        ("[data-act=scale]", "jobs.db", "/uploads/"),
        ("header [data-action=deploy]", "/uploads/", "Server-3"),
        ("header [data-action=roll-back]", "/uploads/", "Server-3"),
    ],
)
async def test_dialog_names_the_data_of_its_replicas(page, lb, button, named, unnamed):
    await page.set_viewport_size({"width": 1366, "height": 650})
    await open_dashboard(page, lb)
    await page.locator(button).click()
    if "scale" in button:
        await page.locator("[name=replicas]").fill("0")

    warning = page.get_by_role("dialog").get_by_role("alert")
    await expect(warning).to_contain_text(named)
    await expect(warning).to_contain_text("disposable")
    await expect(warning).not_to_contain_text(unnamed)
    await expect(warning).to_be_in_viewport(ratio=1)
    await expect(page.get_by_role("dialog").locator("button[type=submit]")).to_contain_text("and delete data")
    await check_layout_and_accessibility(page)


async def test_enter_in_a_field_only_shows_the_button_that_deletes_data(page, lb):
    await page.set_viewport_size({"width": 390, "height": 800})
    await open_dashboard(page, lb)
    await action_button(page, "deploy").click()

    button = page.get_by_role("dialog").locator("button[type=submit]")
    await expect(button).to_contain_text("and delete data")
    await page.get_by_label("Image").focus()
    for _ in range(2):  # The second one is a repetition of the held key.
        await page.keyboard.down("Enter")

    assert await button.is_enabled()
    await expect(button).to_be_focused()
    await expect(button).to_be_in_viewport()


@pytest.mark.parametrize(
    ("button", "label"),
    [
        ('tr[data-hostname="Server-1"] [data-act=restart]', "Restart"),
        ("header [data-action=remove]", "Remove 1"),
    ],
)
async def test_action_that_keeps_all_data_gets_no_warning(page, lb, button, label):
    await open_dashboard(page, lb)
    await page.locator(button).click()

    await expect(page.get_by_role("dialog").get_by_role("button", name=label, exact=True)).to_be_enabled()
    await expect(page.locator(".plan")).to_be_empty()


async def test_dialog_names_files_of_every_kind(page, lb):
    await open_dashboard(page, lb)
    await action_button(page, "deploy").click()

    warning = page.get_by_role("dialog").get_by_role("alert")
    await expect(warning).to_contain_text("would lose: /uploads/, /data/todos.json")


async def test_button_works_only_with_the_plan(page, lb, complaints):
    routes = asyncio.Queue()
    await page.route("**/deploy?check=true", routes.put, times=1)
    await open_dashboard(page, lb)
    await action_button(page, "deploy").click()

    dialog = page.get_by_role("dialog")
    button = dialog.locator("button[type=submit]")
    await expect(button).to_be_disabled()
    await page.get_by_label("Image").press("Enter")

    await (await routes.get()).fulfill(status=503, json={"message": "the engine is down"})
    await expect(dialog.get_by_role("alert")).to_contain_text("the engine is down")

    await dialog.get_by_role("button", name="Check again").click()
    await expect(button).to_contain_text("and delete data")
    assert lb.call("GET", "/lb/deploy").json["message"]["to"]["version"] == 2
    complaints.clear()


async def test_data_that_is_new_since_the_plan_brings_the_dialog_back(page, fleet, lb, complaints):
    await open_dashboard(page, lb)
    await page.locator('tr[data-hostname="Server-3"] [data-act=remove]').click()

    button = page.get_by_role("dialog").locator("button[type=submit]")
    await expect(button).to_have_text("Remove")

    async def write_first(route):
        write_file(fleet, "Server-3", "/uploads/b.jpg")
        await route.continue_()

    await page.route("**/remove?consent=", write_first, times=1)
    await button.click()

    await expect(button).to_have_text("Remove and delete data")
    await button.click()
    await expect_success(page, "Server-3")
    assert ["409" in complaint for complaint in complaints] == [True]
    complaints.clear()


async def test_add_asks_before_it_splits_the_data_of_a_single_replica(page, chromium, tmp_path):
    skip_without_engine()
    config = tmp_path / "lb.toml"
    config.write_text(CONFIG)

    with new_fleet() as fleet, LoadBalancer("--config", str(config), "--fleet", fleet, replicas=1) as lb:
        write_file(fleet, "Server-1", "/data/orders.db")
        await open_dashboard(page, lb)
        await action_button(page, "add").click()

        dialog = page.get_by_role("dialog")
        await expect(dialog.get_by_role("alert")).to_contain_text("orders.db")
        await dialog.get_by_role("button", name="Add 1 and split the site's data").click()
        await expect_success(page, "now has 2")
        await page.goto("about:blank")
