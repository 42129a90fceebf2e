"""The dashboard's overview of a server with several projects."""

import asyncio
import json
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from tests.support.browser.dashboard import action_button, confirm_dialog, visit_dashboard
from tests.support.browser.pages import check_layout_and_accessibility
from tests.support.deployments import assert_succeeds
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, replica_command
from tests.support.shop_project import run_in

pytestmark = pytest.mark.asyncio(loop_scope="session")


def write_project(parent: Path, name: str, services: list[str]) -> Path:
    """Write a project of static sites, which need no replicas."""
    config = f'[project]\nname = "{name}"\n'
    for service in services:
        config += f'[service.{service}]\nhost = "{service}.test"\nstatic = "public"\n'
    return write_files(parent / name, {"lb.toml": config, "public/index.html": "hello"})


async def test_services_are_grouped_by_project(page: Page, tmp_path: Path) -> None:
    # Neither the order of deployment nor that of the services' names would give these groups.
    projects = {"shop": ["assets", "store"], "blog": ["posts"]}

    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        for name, services in projects.items():
            project = write_project(tmp_path, name, services)
            assert_succeeds(await asyncio.to_thread(run_in, project, lb, "up"))

        await visit_dashboard(page, lb)
        await expect(page.locator("#services th[scope=rowgroup]")).to_have_text(["blog", "shop"])
        for name, services in projects.items():
            await expect(page.locator(f"tbody[data-project={name}] th[scope=row]")).to_have_text(services)
        await check_layout_and_accessibility(page)

        await page.get_by_role("link", name="store", exact=True).click()
        await expect(page.locator("#place b")).to_have_text("store")
        await page.goto("about:blank")


async def test_second_service_gives_the_open_page_the_banner_of_the_overview(
    page: Page, tmp_path: Path
) -> None:
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        assert_succeeds(await asyncio.to_thread(run_in, write_project(tmp_path, "blog", ["posts"]), lb, "up"))
        await visit_dashboard(page, lb)
        await expect(page.locator("#place b")).to_have_text("posts")

        assert_succeeds(await asyncio.to_thread(run_in, write_project(tmp_path, "shop", ["store"]), lb, "up"))
        await expect(page.locator("#services")).to_be_visible()
        await expect(page.locator("#verdict")).not_to_contain_text("posts", use_inner_text=True)
        await page.goto("about:blank")


async def test_dialog_stays_with_its_service_when_a_second_one_arrives(page: Page, tmp_path: Path) -> None:
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        config = f"[service.shop]\nreplicas = 1\ncommand = {json.dumps(replica_command('plain'))}\n"
        shop = write_files(tmp_path / "shop", {"lb.toml": config})
        assert_succeeds(await asyncio.to_thread(run_in, shop, lb, "up"))
        await visit_dashboard(page, lb)
        await expect(page.locator("#place b")).to_have_text("shop")
        await action_button(page, "remove").click()

        assert_succeeds(await asyncio.to_thread(run_in, write_project(tmp_path, "blog", ["posts"]), lb, "up"))
        await expect(page.locator("#services")).to_be_visible()
        await confirm_dialog(page)
        await expect(page.locator("#outcomes .good")).to_be_in_viewport()
        assert lb.call("GET", "/lb/services/shop/replicas").json["message"]["desired"] == 0
        await page.goto("about:blank")


async def test_failed_deployment_leaves_the_banner_green(page: Page, tmp_path: Path) -> None:
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        for command, status in ((replica_command("plain"), 0), ("false", 1)):
            config = f"[service.shop]\nreplicas = 2\ncommand = {json.dumps(command)}\n"
            project = write_files(tmp_path / "shop", {"lb.toml": config})
            assert (await asyncio.to_thread(run_in, project, lb, "up")).returncode == status

        await visit_dashboard(page, lb)
        await expect(page.locator("#problems li")).to_have_attribute("data-level", "warn")
        await expect(page.locator("#verdict")).to_have_attribute("data-level", "good")
        await expect(page.locator("#deployments h2")).to_be_in_viewport()
        await check_layout_and_accessibility(page)
        await page.goto("about:blank")
