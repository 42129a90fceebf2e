"""The ordinary applications whose edits `deployments` measures. Their packages come from PyPI and npm."""

import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

DJANGO_PACKAGES = (
    "django",
    "gunicorn",
    "pillow",
    "psycopg[binary]",
    "djangorestframework",
    "whitenoise",
    "requests",
)

DJANGO_URLS = """\
from django.contrib import admin
from django.http import HttpResponse
from django.urls import path

urlpatterns = [path("", lambda request: HttpResponse("{page}")), path("admin/", admin.site.urls)]
"""

DJANGO_DOCKERFILE = """\
FROM python:3.15-slim
WORKDIR /app
COPY requirements.txt .
RUN pip install --no-cache-dir -r requirements.txt
LABEL benchmark={name}
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "shop.wsgi"]
COPY . .
"""

EXPRESS_SERVER = """\
const app = require("express")();
app.get("/", (request, response) => response.send("{page}"));
app.listen(process.env.PORT, "127.0.0.1");
"""

SVELTEKIT_ROUTE = 'export const GET = () => new Response("{page}");\n'

SVELTEKIT_PACKAGES = (
    "@sveltejs/kit@2",
    "@sveltejs/adapter-node@5",
    "@sveltejs/vite-plugin-svelte@5",
    "svelte@5",
    "vite@6",
)

SVELTEKIT_FILES = {
    "package.json": json.dumps({"type": "module", "scripts": {"build": "vite build", "start": "node build"}}),
    "svelte.config.js": 'import node from "@sveltejs/adapter-node"; export default {kit: {adapter: node()}};',
    "vite.config.js": 'import {sveltekit} from "@sveltejs/kit/vite"; export default {plugins:[sveltekit()]};',
    "src/app.html": "<html><head>%sveltekit.head%</head><body><div>%sveltekit.body%</div></body></html>",
    "src/routes/about/+page.svelte": "<h1>About</h1>",
}


@dataclass(frozen=True, slots=True)
class Application:
    """An application whose home page comes from one source file.

    Args:
        source: The text of that file, in which `{page}` stands for the page.
        create: Writes the other files into an empty directory.
        add_package: Adds a small package to the dependencies.
    """

    file: str
    source: str
    create: Callable[[Path], None]
    add_package: Callable[[Path], None] | None = None


def _create_django(folder: Path) -> None:
    subprocess.run([sys.executable, "-m", "django", "startproject", "shop", folder], check=True)
    (folder / "requirements.txt").write_text("\n".join(DJANGO_PACKAGES))
    with (folder / "shop" / "settings.py").open("a") as settings:
        settings.write('ALLOWED_HOSTS = ["*"]\n')


def _create_django_image(folder: Path) -> None:
    _create_django(folder)
    (folder / "Dockerfile").write_text(DJANGO_DOCKERFILE.format(name=folder.name))


def _create_express(folder: Path) -> None:
    (folder / "package.json").write_text('{"scripts": {"start": "node server.js"}}')
    _add_npm_packages(folder, "express")


def _create_sveltekit(folder: Path) -> None:
    for name, text in SVELTEKIT_FILES.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    _add_npm_packages(folder, *SVELTEKIT_PACKAGES)


def _add_npm_packages(folder: Path, *packages: str) -> None:
    argv = ["npm", "install", "--package-lock-only", "--no-audit", *packages]
    subprocess.run(argv, cwd=folder, check=True, capture_output=True)


def _add_node_package(folder: Path) -> None:
    _add_npm_packages(folder, "dayjs")


def _add_python_package(folder: Path) -> None:
    with (folder / "requirements.txt").open("a") as requirements:
        requirements.write("\nmarkdown")


DJANGO = Application("shop/urls.py", DJANGO_URLS, _create_django, _add_python_package)

DJANGO_IMAGE = Application("shop/urls.py", DJANGO_URLS, _create_django_image)

EXPRESS = Application("server.js", EXPRESS_SERVER, _create_express, _add_node_package)

SVELTEKIT = Application("src/routes/+server.js", SVELTEKIT_ROUTE, _create_sveltekit, _add_node_package)
