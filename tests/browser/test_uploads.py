"""The Django guide's recipe for uploads, from `init` on, in a browser and on both backends.

The sites install their packages from PyPI.
"""

import asyncio
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from analysis.harness.docker_cli import docker, remove_fleet_state
from tests.support.deployments import assert_succeeds, url_of
from tests.support.django_tutorial import PAGE, find_block
from tests.support.docker.engine import list_containers, new_fleet, skip_without_engine
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, loadbalancer

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.timeout(1200)]

SETTINGS = 'DEBUG = False\nALLOWED_HOSTS = ["*"]\n'

URLS = """
from django.core.files.storage import default_storage
from django.http import HttpResponse
from django.shortcuts import redirect
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

FORM = '<form method="post" enctype="multipart/form-data"><input type="file" name="file"><button>Go</button>'
IMAGE = "größe 1.svg"

@csrf_exempt
def home(request):
    if request.method == "POST":
        default_storage.save(request.FILES["file"].name, request.FILES["file"])
        return redirect("/")
    if name := request.GET.get("delete"):
        default_storage.delete(name)
    image = f'<img src="{default_storage.url(IMAGE)}">' if default_storage.exists(IMAGE) else ""
    response = HttpResponse(f'<link rel="icon" href="data:,"><h1>Version 1</h1>{image}{FORM}')
    response.set_cookie("session", "secret")
    return response

urlpatterns = [path("", home)]
"""

DOCKERFILE = """
FROM python:3.15-slim
RUN pip install --no-cache-dir django gunicorn werkzeug && useradd --create-home app
WORKDIR /app
COPY . .
USER app
EXPOSE 8000
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "shop.wsgi"]
"""

IMAGE = b'<svg xmlns="http://www.w3.org/2000/svg" width="40" height="30"><rect width="40" height="30"/></svg>'
SCRIPT = b'<h1>harmless</h1><script>document.querySelector("h1").textContent = document.cookie</script>'


class Shop:
    """A new Django project with a form for uploads."""

    def __init__(self, lb: LoadBalancer, folder: Path, *, has_containers: bool) -> None:
        self._lb, self._folder, self._has_containers = lb, folder, has_containers

        folder.mkdir()
        subprocess.run([sys.executable, "-m", "django", "startproject", "shop", folder], check=True)
        write_files(folder, {"shop/urls.py": URLS, "requirements.txt": "django\ngunicorn\nwerkzeug\n"})
        self.append("shop/settings.py", SETTINGS)
        self.replace("shop/settings.py", "BASE_DIR / .db.sqlite3.", '":memory:"')
        if has_containers:
            write_files(folder, {"Dockerfile": DOCKERFILE})

    def append(self, name: str, text: str) -> None:
        self.replace(name, r"\Z", text)

    def replace(self, name: str, pattern: str, text: str) -> None:
        file = self._folder / name
        file.write_text(re.sub(pattern, lambda _: text, file.read_text(), count=1))

    def run(self, *arguments: str) -> str:
        with chdir(self._folder):
            result = loadbalancer(*arguments, env={"LB_URL": url_of(self._lb)})
        assert_succeeds(result)
        return result.stdout + result.stderr

    def init(self) -> None:
        self.run("init", "--name", self._folder.name)
        self.replace(
            "lb.toml", r"(?m)(?<=^\[service\.).*\n", "shop]\nbake = 0\nskew-window = 0\nstart-timeout = 120\n"
        )

    def add_code_of_recipe(self) -> None:
        write_files(self._folder, {"media/avatars/local.txt": "uploaded during development"})
        for name, heading in (("shop/settings.py", ", for uploads"), ("shop/wsgi.py", "")):
            self.append(name, find_block(f"# append to {name}{heading}"))
        if self._has_containers:
            self.replace("Dockerfile", "(?=USER)", self._read_table("containers")[1] + "\n")

    def add_key_of_recipe(self) -> None:
        key = self._read_table("containers" if self._has_containers else "processes")[0]
        self.replace(
            "lb.toml", r"(?<=\[service\.shop\]\n)", key.replace("shop-", f"{self._folder.name}-") + "\n"
        )

    def _read_table(self, backend: str) -> list[str]:
        (row,) = re.findall(rf"(?m)^\| {backend} \|.*", PAGE)
        return re.findall("`(.*?)`", row)


@contextmanager
def serve(backend: str) -> Iterator[tuple[LoadBalancer, str]]:
    """Yield an empty server and a name for its project, and then remove what they have left on the engine."""
    if backend == "process":
        with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
            yield lb, "shop"
        return

    skip_without_engine()
    with new_fleet() as fleet:
        try:
            with LoadBalancer("--backend", "docker", "--empty", "--fleet", fleet, replicas=None) as lb:
                yield lb, fleet
        finally:
            if left := list_containers(f"{fleet}.shop"):
                docker("rm", "--force", *left)
            remove_fleet_state(f"{fleet}.shop")
            docker("volume", "rm", "--force", f"{fleet}-media")
            tags = docker("images", "--format", "{{.Repository}}:{{.Tag}}").split()
            if own := [tag for tag in tags if fleet in tag]:
                docker("rmi", *own)


async def upload(page: Page, name: str, content: bytes) -> None:
    await page.set_input_files("input", {"name": name, "mimeType": "text/plain", "buffer": content})
    async with page.expect_navigation():
        await page.get_by_role("button", name="Go").click()


async def assert_shows_image(page: Page, version: int) -> None:
    await expect(page.locator("h1")).to_have_text(f"Version {version}")
    await expect(page.locator("img")).to_have_js_property("naturalWidth", 40)


@pytest.mark.parametrize(
    ("backend", "is_running"),
    [
        ("process", False),
        pytest.param("process", True, marks=pytest.mark.long),
        pytest.param("docker", False, marks=pytest.mark.long),
        pytest.param("docker", True, marks=pytest.mark.long),
    ],
)
async def test_a_site_shows_its_uploads(
    page: Page, complaints: list[str], tmp_path: Path, backend: str, is_running: bool
) -> None:
    with serve(backend) as (lb, name):
        shop = Shop(lb, tmp_path / name, has_containers=backend == "docker")

        # `init` writes the key by itself, if the settings already name the directory.
        if is_running:
            await asyncio.to_thread(shop.init)
            await asyncio.to_thread(shop.run, "up")
            shop.add_code_of_recipe()
            shop.add_key_of_recipe()
        else:
            shop.add_code_of_recipe()
            await asyncio.to_thread(shop.init)
        await asyncio.to_thread(shop.run, "up")

        # The application must be able to write to a directory that the image has brought along.
        write = "mkdir -p media/avatars && touch media/avatars/new.txt"
        await asyncio.to_thread(shop.run, "run", "--", "sh", "-c", write)
        assert lb.call("GET", "/media/avatars/new.txt").status == 200

        await page.goto(url_of(lb))
        await upload(page, "größe 1.svg", IMAGE)
        await assert_shows_image(page, 1)
        await upload(page, "note.html", SCRIPT)

        part = lb.call("GET", "/media/note.html", None, {"Range": "bytes=4-11"})
        assert (part.status, part.body) == (206, b"harmless")
        assert lb.call("GET", "/media/..%2Fmanage.py").status == 404

        shop.replace("shop/urls.py", "Version 1", "Version 2")
        for command, version in (("up", 2), ("rollback", 1)):
            await asyncio.to_thread(shop.run, command)
            assert lb.call("GET", "/media/gr%C3%B6%C3%9Fe%201.svg").body == IMAGE
            await page.reload()
            await assert_shows_image(page, version)

        assert await page.evaluate("document.cookie") == "session=secret"
        for path in ("/media/note.html", "/%6dedia/note.html", "/media/x%2F..%2Fnote.html"):
            await page.goto(url_of(lb) + path)
            assert await page.locator("h1").text_content() == "harmless"
        assert [text for text in complaints if "sandboxed" not in text and "404" not in text] == []
        complaints.clear()

        await page.goto(f"{url_of(lb)}/?delete=note.html")
        assert lb.call("GET", "/media/note.html").status == 404
