"""The ordinary applications whose edits `deployments` measures. Their packages come from PyPI and npm."""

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
FROM python:3.13-slim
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


@dataclass(frozen=True, slots=True)
class Application:
    """An application whose home page comes from one source file.

    Args:
        source: The text of that file, in which `{page}` stands for the page.
        create: Writes the other files into an empty directory.
    """

    file: str
    source: str
    create: Callable[[Path], None]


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
    argv = ["npm", "install", "--package-lock-only", "express"]
    subprocess.run(argv, cwd=folder, check=True, capture_output=True)


DJANGO = Application("shop/urls.py", DJANGO_URLS, _create_django)

DJANGO_IMAGE = Application("shop/urls.py", DJANGO_URLS, _create_django_image)

EXPRESS = Application("server.js", EXPRESS_SERVER, _create_express)
