"""A single-page application in a browser, through deployments and a rollback."""

import asyncio
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from tests.support.deployments import assert_succeeds, deploy, url_of
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, loadbalancer

pytestmark = pytest.mark.asyncio(loop_scope="session")


def write_build(folder: Path, number: int) -> Path:
    """Write what a bundler would: a page, its entry script and a lazy chunk, with hashed names."""
    entry, lazy = (f"/assets/{name}-Bx{number}K_9aZ.js" for name in ("index", "lazy"))
    files = {
        "/index.html": f'<link rel=icon href=data:,><h1></h1><script type="module" src="{entry}"></script>',
        entry: f'window.loadLazy = () => import("{lazy}"); document.querySelector("h1").append("{number}");',
        lazy: f"export default {number};",
    }
    return write_files(folder / str(number), {f"dist{path}": text for path, text in files.items()})


async def test_old_tab_loads_its_chunk_and_a_rollback_reaches_the_browser(page: Page, tmp_path: Path) -> None:
    options = (
        "--folder",
        str(write_build(tmp_path, 1)),
        "--static",
        "dist",
        "--spa",
        "--asset-path",
        "/assets",
    )
    with LoadBalancer("--backend", "process", *options, replicas=None) as lb:

        async def visit(number: int) -> None:
            await page.goto("about:blank")
            await page.goto(f"{url_of(lb)}/users/1")
            await expect(page.locator("h1")).to_have_text(str(number))

        await visit(1)
        for number in (2, 3):
            assert_succeeds(await asyncio.to_thread(deploy, url_of(lb), write_build(tmp_path, number)))
        assert await page.evaluate("async () => (await loadLazy()).default") == 1
        await visit(3)
        assert_succeeds(await asyncio.to_thread(loadbalancer, "rollback", "--url", url_of(lb)))
        await visit(2)
