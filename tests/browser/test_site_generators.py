"""Sites from Vite, a Next.js export and MkDocs in a browser, before and after a deployment.

The `long` tests install the generators from npm and PyPI, and build with their default settings. The others
write the same file layouts by hand. Every site has a home page that links to an about page, and both headings
name the version.
"""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from tests.support.deployments import FILE_SERVER, assert_succeeds, deploy, url_of
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, loadbalancer

pytestmark = pytest.mark.asyncio(loop_scope="session")

Build = Callable[[Path, int], Path]
"""Builds a version of a site in a project directory, and returns the output directory."""

OPTIONS = {
    "vite": ("--spa", "--asset-path", "/assets", "--command", FILE_SERVER, "--replicas", "1"),
    "next": ("--asset-path", "/_next/static"),
    "mkdocs": (),
}
"""The Vite application also has a replica, which responds to `fetch("/about")` with data."""

ROUTER = """
async function render() {
  const title = location.pathname === "/about" ? await (await import("ABOUT")).load() : "Home VERSION";
  document.querySelector("h1").textContent = title;
}
document.querySelector("a").onclick = (event) => {
  event.preventDefault();
  history.pushState(null, "", "/about");
  render();
};
onpopstate = render;
render();
"""
LAZY_PAGE = 'export const load = async () => `${(await (await fetch("/about")).json()).title} VERSION`;'
SHELL = '<!doctype html><h1></h1><a href="/about">About</a><script type="module" src="{}"></script>'


def write_version(folder: Path, number: int, files: dict[str, str]) -> Path:
    return write_files(folder, {name: text.replace("VERSION", str(number)) for name, text in files.items()})


def run(project: Path, *command: str | Path) -> None:
    environ = {**os.environ, "NEXT_TELEMETRY_DISABLED": "1"}
    result = subprocess.run(command, cwd=project, env=environ, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def install_from_npm(project: Path, *packages: str) -> None:
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed")
    if not (project / "node_modules").exists():
        write_files(project, {"package.json": '{"private": true, "type": "module"}'})
        run(project, "npm", "install", "--no-audit", "--no-fund", *packages)


def build_vite(project: Path, number: int) -> Path:
    sources = {
        "index.html": SHELL.format("/src/main.js"),
        "src/main.js": 'import "./style.css";' + ROUTER.replace("ABOUT", "./about.js"),
        "src/about.js": LAZY_PAGE,
        "src/style.css": "h1 { margin: VERSIONpx }",
        "public/favicon.ico": "",
    }
    install_from_npm(write_version(project, number, sources), "vite@8.4.6")
    run(project, "node_modules/.bin/vite", "build")
    return project / "dist"


def build_next(project: Path, number: int) -> Path:
    sources = {
        "next.config.js": 'export default { output: "export" };',
        "app/layout.js": "export default ({ children }) => <html><body>{children}</body></html>;",
        "app/page.js": 'import Link from "next/link";'
        'export default () => <main><h1>Home VERSION</h1><Link href="/about">About</Link></main>;',
        "app/about/page.js": '"use client"; export default () => <h1>About VERSION</h1>;',
        "public/favicon.ico": "",
    }
    install_from_npm(
        write_version(project, number, sources), "next@16.4.3", "react@19.3.0", "react-dom@19.3.0"
    )
    run(project, "node_modules/.bin/next", "build")
    return project / "out"


def build_mkdocs(project: Path, number: int) -> Path:
    pages = {"index.md": "# Home VERSION\n\n[About](about.md)", "about.md": "# About VERSION"}
    write_version(project / "docs", number, pages)
    # Highlighting would load a script from a CDN.
    write_files(project, {"mkdocs.yml": "site_name: Site\ntheme: {name: mkdocs, highlightjs: false}"})
    if not (project / "venv").exists():
        run(project, sys.executable, "-m", "venv", "venv")
        run(project, "venv/bin/pip", "install", "--quiet", "mkdocs==1.6.1")
    run(project, "venv/bin/mkdocs", "build")
    return project / "site"


def write_vite_layout(project: Path, number: int) -> Path:
    entry, lazy = (f"/assets/{name}-Bx{number}K_9aZ.js" for name in ("index", "about"))
    files = {
        "index.html": SHELL.format(entry),
        entry[1:]: ROUTER.replace("ABOUT", lazy),
        lazy[1:]: LAZY_PAGE,
        "favicon.ico": "",
    }
    return write_version(project / str(number), number, files)


def write_next_layout(project: Path, number: int) -> Path:
    chunk = f"_next/static/chunks/{number}a1b2c3d4e5f6a7b.js"
    files = {
        "index.html": f'<h1>Home VERSION</h1><a href="/about">About</a><script src="/{chunk}"></script>',
        "about.html": "<h1>About VERSION</h1>",
        "about.txt": "",
        "about/__next._tree.txt": "",
        "404.html": "<h1>Not found</h1>",
        chunk: "",
        "favicon.ico": "",
    }
    return write_version(project / str(number), number, files)


def write_mkdocs_layout(project: Path, number: int) -> Path:
    files = {
        "index.html": '<h1>Home VERSION</h1><a href="about/">About</a>',
        "about/index.html": '<link rel="stylesheet" href="../css/base.css"><h1>About VERSION</h1>',
        "css/base.css": "",
        "404.html": "<h1>Not found</h1>",
        "favicon.ico": "",
    }
    return write_version(project / str(number), number, files)


async def browse(page: Page, url: str, number: int) -> None:
    """Follow the link, reload, and go back within the site and from another page."""
    heading = page.locator("h1")
    await page.goto(url)
    await expect(heading).to_have_text(f"Home {number}")
    await page.get_by_role("link", name="About", exact=True).click()
    await expect(heading).to_have_text(f"About {number}")
    await page.reload()
    await expect(heading).to_have_text(f"About {number}")
    await page.goto("about:blank")
    await page.go_back()
    await expect(heading).to_have_text(f"About {number}")
    await page.go_back()
    await expect(heading).to_have_text(f"Home {number}")
    await page.goto(f"{url}/about")  # As typed, which MkDocs needs redirected.
    await expect(heading).to_have_text(f"About {number}")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("generator", "build"),
    [
        ("vite", write_vite_layout),
        ("next", write_next_layout),
        ("mkdocs", write_mkdocs_layout),
        pytest.param("vite", build_vite, marks=pytest.mark.long),
        pytest.param("next", build_next, marks=pytest.mark.long),
        pytest.param("mkdocs", build_mkdocs, marks=pytest.mark.long),
    ],
)
async def test_links_reloads_and_back(page: Page, tmp_path: Path, generator: str, build: Build) -> None:
    def make_folder(number: int) -> Path:
        folder = write_files(tmp_path / f"version-{number}", {"about": '{"title": "About"}'})
        shutil.copytree(build(tmp_path / "project", number), folder / "dist")
        return folder

    first, second = [await asyncio.to_thread(make_folder, number) for number in (1, 2)]
    options = ("--folder", str(first), "--static", "dist", "--skew-window", "0", *OPTIONS[generator])
    with LoadBalancer("--backend", "process", *options, replicas=None) as lb:
        url, heading = url_of(lb), page.locator("h1")
        await browse(page, url, 1)

        # This tab stays open during the deployment, and has nothing of the about page in its cache.
        session = await page.context.new_cdp_session(page)
        await session.send("Network.clearBrowserCache")
        await page.goto(url)
        await expect(heading).to_have_text("Home 1")
        assert_succeeds(await asyncio.to_thread(deploy, url, second))
        await page.get_by_role("link", name="About", exact=True).click()
        await expect(heading).to_have_text(re.compile("About [12]"))
        await page.reload()
        await expect(heading).to_have_text("About 2")
        await page.go_back()
        await expect(heading).to_have_text(re.compile("Home [12]"))
        await browse(page, url, 2)

        assert_succeeds(await asyncio.to_thread(loadbalancer, "rollback", "--url", url))
        await browse(page, url, 1)
        await page.goto("about:blank")
