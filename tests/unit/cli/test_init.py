"""What `init` writes for each kind of directory."""

import json
import os
import shlex
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.cli.project.detection import guess_service
from loadbalancer.cli.project.file import read_services
from loadbalancer.cli.project.guess import Guess
from loadbalancer.cli.project.lookup import read_project
from loadbalancer.config.commands import add_shells
from loadbalancer.config.loader.project_tables import list_option_errors
from loadbalancer.config.loader.value_notices import check_values
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.config.values.shell import add_shell
from tests.support.assertions import assert_mentions
from tests.support.folders import git, write_files
from tests.support.harness import CommandResult, loadbalancer

DJANGO = {"manage.py": "", "shop/wsgi.py": "", "requirements.txt": "django"}
GO = {"go.mod": "module example.com/shop/v2"}
GO_MAIN = 'package main\nvar port = os.Getenv("PORT")'
FLASK = {"requirements.txt": "flask", "app.py": "app = Flask(__name__)"}


@pytest.fixture(autouse=True)
def _enter_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    # `init` would name the indexes of this machine's pip.
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    for name in ("PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL"):
        monkeypatch.delenv(name, raising=False)


def init(files: dict[str, str], *options: str) -> CommandResult:
    """Run `init` with the address of a server that does not run."""
    write_files(Path.cwd(), files)
    return loadbalancer("init", "--name", "shop", *options, env={"LB_URL": "unix:absent.sock"})


def read_valid_table() -> dict[str, Any]:
    """Return the service's table as it is written, after the checks of `up`."""
    (service,), _ = read_services(read_project(Path("lb.toml")), ())
    assert not list(list_option_errors(service.options, ""))

    options = {name: value for name, value in service.options.items() if name in ServiceOptions.model_fields}
    assert not list(check_values(ServiceOptions.model_validate(options), options, str))
    assert not ServiceSettings("shop", add_shells(Settings.model_validate(options))).list_unsafe_settings()

    table: dict[str, Any] = tomllib.loads(Path("lb.toml").read_text())["service"]["shop"]
    return table


def package(scripts: dict[str, str], **fields: object) -> dict[str, str]:
    return {"package.json": json.dumps({"scripts": scripts, **fields})}


def sveltekit(adapter: str, options: str = "", **scripts: str) -> dict[str, str]:
    config = f"import adapter from '@sveltejs/adapter-{adapter}'; adapter({{{options}}})"
    files = package({"build": "vite build", **scripts}, devDependencies={"@sveltejs/kit": "2"})
    return {**files, "svelte.config.js": config}


def guess_for(files: dict[str, str]) -> Guess:
    guess = guess_service(write_files(Path.cwd(), files))
    assert guess is not None
    return guess


@pytest.mark.parametrize(
    ("files", "keys"),
    [
        ({"Dockerfile": "FROM a\nEXPOSE 1\nFROM b\nexpose 8000/tcp"}, {"replica-port": 8000, "replicas": 1}),
        ({"Procfile": "web: run", "requirements.txt": ""}, {"procfile": "Procfile"}),
        ({"public/index.html": ""}, {"static": "public", "replicas": None, "folder": None}),
        (package({"start": "node ."}), {"command": "npm start"}),
        (package({"start": "next start"}), {"command": "npm start -- --hostname 127.0.0.1"}),
        (package({"build": "tsc && vite build"}), {"static": "dist", "spa": True}),
        (package({"build": "vite build", "start": "node server.js"}), {"static": None}),
        (package({"build": "astro build"}, dependencies={"@astrojs/node": "9"}), {"static": None}),
        (
            package({"build": "eleventy", "start": "eleventy --serve"}),
            {"static": "_site", "command": None, "spa": None, "replicas": None},
        ),
        (
            {**package({}, devDependencies={"@11ty/eleventy": "3"}), ".eleventy.js": "dir: {output: 'out'}"},
            {
                "static": "out",
                "build-command": "npm install --include=dev --no-audit\nnpx @11ty/eleventy\n",
            },
        ),
        (package({"start": "nest start", "start:prod": "node dist/main"}), {"command": "npm run start:prod"}),
        (sveltekit("static", "pages: 'www', fallback: 'index.html'"), {"static": "www", "spa": True}),
        ({"hugo.toml": "", **GO}, {"static": "public", "build-command": "hugo"}),
        ({"mkdocs.yml": ""}, {"static": "site"}),
        ({**GO, "main.go": GO_MAIN}, {"build-command": "go build -o bin/shop .", "command": "bin/shop"}),
        (
            {**GO, "cmd/admin/main.go": GO_MAIN, "cmd/web/main.go": GO_MAIN},
            {"build-command": "go build -o bin/web ./cmd/web"},
        ),
        ({**GO, "main.go": GO_MAIN, "Procfile": "web: shop -v"}, {"command": "bin/shop -v"}),
        (DJANGO, {"command": "gunicorn --bind 127.0.0.1:$PORT shop.wsgi"}),
        ({**DJANGO, "Procfile": "web: run"}, {"release-command": "python manage.py migrate --noinput"}),
        ({**DJANGO, "Procfile": "web: run\nrelease: prepare"}, {"release-command": None}),
        ({"app/main.py": "api = FastAPI()"}, {"command": "uvicorn --port $PORT app.main:api"}),
        (
            {"blog/__init__.py": "def create_app():\n  Flask().instance_path"},
            {"command": "gunicorn --bind 127.0.0.1:$PORT 'blog:create_app()'", "persist": ["instance/"]},
        ),
        ({**FLASK, "db.py": "connect('jobs.db')", "tests/db.py": "'test.db'"}, {"persist": ["jobs.db"]}),
        ({"chart.py": "import streamlit as st"}, {"replicas": 1, "heartbeat-path": "/_stcore/health"}),
        (
            {
                "app/main.py": "app = FastAPI()",
                "app/core/config.py": "url: str = 'sqlite+aiosqlite:///./notes.db'",
                "alembic.ini": "",
            },
            {"release-command": "python -m alembic upgrade head", "persist": ["notes.db"]},
        ),
        (
            {**FLASK, "migrations/env.py": "from flask import current_app"},
            {"release-command": "flask --app app:app db upgrade"},
        ),
        ({"Procfile": "web: alembic upgrade head && run", "alembic.ini": ""}, {"release-command": None}),
        (
            {**FLASK, "a.py": "UPLOAD_DIR = join(top, 'var', 'in')\nDB = top / 'var' / 'a.db'\nx=self.db"},
            {"persist": ["var/a.db", "var/in/"]},
        ),
        (
            package({"start": "json-server --port $PORT data/db.json"}),
            {"persist": ["data/"], "update-order": "stop-first", "replicas": 1},
        ),
        ({**FLASK, "a.py": "UPLOAD_DIR = 'in'"}, {"persist": ["in/"], "update-order": "start-first"}),
        ({**FLASK, "a.py": "UPLOAD_DIR = 'in'\nconnect('a.db')"}, {"update-order": None}),
        ({"a.py": "UPLOAD_DIR = 'in'", "Procfile": "web: run\nclock: tick"}, {"update-order": None}),
        ({"a.py": "UPLOAD_DIR = 'in'", "Dockerfile": "WORKDIR /app"}, {"update-order": "start-first"}),
        ({"a.py": "UPLOAD_DIR = 'in'", "Dockerfile": "WORKDIR /app\nVOLUME /db"}, {"update-order": None}),
        ({**DJANGO, "Dockerfile": "FROM a"}, {"release-command": "python manage.py migrate --noinput"}),
        ({**DJANGO, "Dockerfile": "CMD ./run.sh", "run.sh": "manage.py migrate"}, {"release-command": None}),
    ],
)
def test_writes_a_valid_file_once(files: dict[str, str], keys: dict[str, object]) -> None:
    assert init(files).returncode == 0
    assert init({}).returncode == 1

    table = read_valid_table()
    assert {key: table.get(key) for key in keys} == keys


@pytest.mark.parametrize(
    ("fields", "lock_version", "version"),
    [({"packageManager": "pnpm@9.1.4+sha512.ab"}, "9.0", "9.1.4"), ({}, "9.0", "10"), ({}, "6.0", "8")],
)
def test_pins_pnpm(fields: dict[str, str], lock_version: str, version: str) -> None:
    init({**package({"build": "make"}, **fields), "pnpm-lock.yaml": f"lockfileVersion: '{lock_version}'"})
    assert_mentions(read_valid_table()["build-command"], f"pnpm@{version} install", f"pnpm@{version} run")


@pytest.mark.parametrize(
    ("files", "program", "is_ready"),
    [
        (sveltekit("node", "out: 'www'", start="vite preview"), "node www", True),
        (sveltekit("node", start="node server.js"), "npm start", True),
        (sveltekit("auto"), "node build", False),
    ],
)
def test_sveltekit_needs_an_adapter_for_node(files: dict[str, str], program: str, is_ready: bool) -> None:
    guess = guess_for(files)
    assert str(guess.options["command"]).endswith(program)
    assert ["adapter-node" in step for step in guess.steps] == ([] if is_ready else [True])


@pytest.mark.parametrize(
    ("lock_file", "text", "installer"),
    [
        ("pnpm-lock.yaml", "", "--package-import-method=copy"),
        ("bun.lock", "", "--backend=copyfile"),
        ("yarn.lock", "", "yarn install"),
        ("yarn.lock", "__metadata:", "@yarnpkg/cli-dist"),
    ],
)
def test_lock_file_selects_the_package_manager(lock_file: str, text: str, installer: str) -> None:
    assert installer in guess_for({**package({}), lock_file: text}).build[-1]


@pytest.mark.parametrize(
    ("files", "command", "version"),
    [
        (
            {"uv.lock": "", "pyproject.toml": 'project.requires-python = ">=3.12"'},
            "uv sync --locked --no-dev\n",
            ">=3.12",
        ),
        ({".python-version": "3.13", "runtime.txt": "python-3.9.1"}, "system\nuv pip", "3.13"),
        ({"runtime.txt": "python-3.12.4"}, "--python 3.12\n", "3.12"),
        ({"Pipfile": 'python_version = "3.10"'}, "--python 3.10\n", "3.10"),
        ({"pyproject.toml": '[tool.poetry.dependencies]\npython = "^3.12"'}, "--python '>=3.12'\n", ">=3.12"),
    ],
)
def test_reads_the_python_of_the_project(files: dict[str, str], command: str, version: str) -> None:
    guess = guess_for({**FLASK, **files})
    assert command in guess.build[0]
    assert ".venv/bin/pip" not in guess.build[0], "pip would use the server's Python"
    assert_mentions(guess.notes[0], version)


@pytest.mark.parametrize(
    ("files", "step"),
    [
        ({"runtime.txt": "python-2.7.18"}, "runtime.txt"),
        ({"Procfile": "web: gunicorn app"}, "--bind 127.0.0.1:$PORT"),
        ({"Procfile": "web: uvicorn app:app --host 0.0.0.0 --port $PORT"}, "127.0.0.1"),
        ({"Procfile": "web: gunicorn -b 127.0.0.1:$PORT app"}, ""),
    ],
)
def test_says_what_would_go_wrong_on_the_server(files: dict[str, str], step: str) -> None:
    steps = guess_for({**FLASK, **files}).steps
    assert [step in text for text in steps] == ([True] if step else [])


@pytest.mark.parametrize("files", [{".python-version": "shop-3.11"}, {".gitignore": ".python-version"}])
def test_promises_no_python_that_uv_would_not_use(files: dict[str, str]) -> None:
    assert not guess_for({**FLASK, ".python-version": "3.12", **files}).notes


def test_names_the_list_of_dependencies_that_it_ignores() -> None:
    (note,) = guess_for({**FLASK, "uv.lock": ""}).notes
    assert_mentions(note, "uv.lock", "requirements.txt")


def test_names_a_private_index_without_its_password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PIP_INDEX_URL", "https://me:hunter2@packages.test/simple")
    guess = guess_for(FLASK)
    assert_mentions(guess.steps[0], "packages.test")
    assert "hunter2" not in repr(guess)


def test_compose_file_is_not_hidden_by_a_file_that_cannot_build() -> None:
    files = {"compose.yaml": "", "project/main.py": "app = FastAPI()", "pyproject.toml": "[tool.ruff]"}
    result = init(files)
    assert result.returncode == 1
    assert_mentions(result.stderr, "compose.yaml", "requirements.txt")
    assert not Path("lb.toml").exists()

    assert init({"requirements.txt": "fastapi"}).returncode == 0


@pytest.mark.parametrize("files", [DJANGO, {**FLASK, "uv.lock": ""}, package({"start": "a", "build": "b"})])
def test_build_has_one_step_on_each_line_and_stops_at_the_first_failure(files: dict[str, str]) -> None:
    init(files)
    assert "&&" not in read_valid_table()["build-command"]

    for name in ("uv", "npm"):
        write_files(Path.cwd(), {f"bin/{name}": "#!/bin/sh\necho step\nexit 3"})
        Path("bin", name).chmod(0o755)
    (service,), _ = read_services(read_project(Path("lb.toml")), ())
    build = subprocess.run(
        shlex.split(add_shell(service.options["build_command"])), env={"PATH": "bin"}, capture_output=True
    )

    assert (build.returncode, build.stdout, service.warnings) == (3, b"step\n", [])


@pytest.mark.parametrize(
    ("files", "is_set"),
    [
        (package({"start": "node .", "test": "NODE_ENV=test jest"}), True),
        ({**package({}), "Procfile": "web: node ."}, True),
        (package({"start": "NODE_ENV=staging node ."}), False),
        ({**package({"start": "node ."}), ".env": "NODE_ENV=staging"}, False),
        (package({"build": "vite build"}), False),
        ({**FLASK, **package({}), "Procfile": "web: gunicorn app:app"}, False),
    ],
)
def test_node_runs_in_production_mode_unless_the_project_chooses(files: dict[str, str], is_set: bool) -> None:
    guess = guess_for(files)
    assert guess.options.get("env") == ({"NODE_ENV": "production"} if is_set else None)
    assert (guess.build[0] == "unset NODE_ENV") is is_set
    assert ("NODE_ENV" in " ".join(guess.notes)) is ("staging" in str(files))


@pytest.mark.parametrize(
    ("requirements", "is_added"),
    [
        ("gunicorn==20.1.0", True),
        ("gunicorn[gevent]>=19,<21", True),
        ("gunicorn>=20", False),
        ("gunicorn==23.0.0", False),
        ("gunicorn==20.1.0\nsetuptools==70", False),
    ],
)
def test_only_an_old_gunicorn_gets_setuptools(requirements: str, is_added: bool) -> None:
    guess = guess_for({**FLASK, "requirements.txt": requirements})
    assert ("setuptools<81" in guess.options["build-command"]) is is_added


@pytest.mark.parametrize(
    ("files", "step"),
    [
        (package({"start": "node --env-file=.env ."}), "touch .env"),
        (
            {**package({}), "Procfile": "web: pnpm start", "pnpm-lock.yaml": "lockfileVersion: '9.0'"},
            "--prefix .venv pnpm@10",
        ),
    ],
)
def test_build_provides_what_the_start_command_needs(files: dict[str, str], step: str) -> None:
    assert guess_for(files).build[-1].endswith(step)


def test_procfile_needs_no_poetry_on_the_server() -> None:
    guess = guess_for({"poetry.lock": "", "Procfile": "web: poetry run serve $PORT\nmail: poetry run send"})
    assert guess.options["command"] == "serve $PORT"
    assert_mentions(" ".join(guess.steps), "poetry run", "mail")


def test_build_with_a_server_is_neither_published_nor_started_by_a_guess() -> None:
    guess = guess_for(package({"build": "vite build"}, dependencies={"@tanstack/react-start": "1"}))
    assert guess.options.keys().isdisjoint(("static", "command"))
    assert_mentions(guess.steps[0], "command", "@tanstack/react-start")


def test_streamlit_script_need_not_end() -> None:
    options = guess_for({"app.py": "import streamlit", "requirements.txt": ""}).options

    assert "check-paths" not in options


@pytest.mark.parametrize(
    ("files", "keys"),
    [
        (package({"build": "vite build"}) | {"server.js": ""}, ["command", "static", "server.js"]),
        (package({"build": "vite build", "dev": "tsx api.ts"}), ["command", "static"]),
        (package({"build": "vite build"}, dependencies={"express": "4"}), ["command", "static", "express"]),
        (package({"start": "npm run dev", "dev": "next dev"}), ["command"]),
        (
            package({"build": "astro build", "start": "astro dev"}, dependencies={"@astrojs/node": "9"}),
            ["command"],
        ),
    ],
)
def test_mixed_evidence_leaves_the_key_to_the_user(files, keys):
    guess = guess_for(files)

    assert guess.options.keys().isdisjoint(["command", "static"])
    assert all(key in guess.steps[0] for key in keys)


def test_static_site_may_use_a_server_package_in_development():
    files = package({"build": "vite build"}, devDependencies={"express": "4"})

    assert guess_for(files).options["static"] == "dist"


def test_static_site_may_have_a_development_server():
    assert guess_for(package({"build": "astro build", "start": "astro dev"})).options["static"] == "dist"


@pytest.mark.parametrize(
    ("arguments", "path"),
    [
        ('root, os.getenv("DATABASE_FILE", "data.db")', "data.db"),
        ('os.environ.get("DATA", "var"), "data.db"', "var/data.db"),
        ('root, config("DATABASE_FILE", "data.db", cast=str)', "data.db"),
        ('"DATA", "data.db"', "DATA/data.db"),
    ],
)
def test_name_of_a_variable_is_no_part_of_a_path(arguments, path):
    assert guess_for(FLASK | {"db.py": f"connect(os.path.join({arguments}))"}).options["persist"] == [path]


@pytest.mark.parametrize(
    ("directory", "path"),
    [
        ('root / os.getenv("DATA")', "data.db"),
        ('root / os.environ["DATA"]', "data.db"),
        ('root / os.getenv("DATA", "var")', "var/data.db"),
        ('Path("DATA")', "DATA/data.db"),
    ],
)
def test_name_of_a_variable_is_no_directory_before_a_slash(directory, path):
    assert guess_for(FLASK | {"db.py": f'connect({directory} / "data.db")'}).options["persist"] == [path]


def test_unused_dockerfile_names_the_other_backend() -> None:
    guess = guess_service(write_files(Path.cwd(), {"Dockerfile": "FROM a"}), "process")
    assert_mentions(guess.notes[0], "--backend docker")


@pytest.mark.parametrize("image", [{}, {"Dockerfile": "FROM python\nEXPOSE 8000"}], ids=["folder", "image"])
def test_selects_the_production_settings_of_django(image):
    settings = {
        "shop/settings/base.py": "DEBUG = True",
        "shop/settings/dev.py": "SECRET_KEY = 'public'\nALLOWED_HOSTS = ['*']",
        "shop/settings/production.py": "DEBUG = False",
    }
    output = init({**DJANGO, **settings, **image}).stdout

    assert read_valid_table()["env"] == {"DJANGO_SETTINGS_MODULE": "shop.settings.production"}
    assert "DEBUG" not in output
    assert "SECRET_KEY" in output
    assert image or "ALLOWED_HOSTS" in output


def test_dockerfile_may_choose_the_settings_of_django():
    dockerfile = "FROM python\nENV DJANGO_SETTINGS_MODULE=shop.settings.docker"
    init({**DJANGO, "shop/settings/production.py": "", "Dockerfile": dockerfile})

    assert "env" not in read_valid_table()


@pytest.mark.parametrize(
    ("settings", "is_asked"),
    [
        ({"shop/settings.py": "DEBUG = True"}, True),
        ({"shop/settings.py": "DEBUG = True\nDEBUG = False"}, False),
        ({"shop/settings/dev.py": "DEBUG = True", "shop/settings/live.py": "DEBUG = False"}, True),
        ({"shop/settings/base.py": "DEBUG = True", "shop/settings/production.py": ""}, True),
    ],
)
def test_asks_to_turn_off_the_debug_mode_of_django(settings, is_asked):
    assert ("DEBUG" in init({**DJANGO, **settings}).stdout) is is_asked


@pytest.mark.parametrize("media", ['BASE_DIR / "var" / "media"', "os.path.join(BASE_DIR, 'var/media/')"])
def test_keeps_the_data_of_django(media: str) -> None:
    settings = f"""
ALLOWED_HOSTS = ["shop.test"]
DATABASES = {{"default": {{"NAME": BASE_DIR / "db.sqlite3"}}}}
MEDIA_ROOT = {media}  # uploads
STATIC_URL = "static/"
STATIC_ROOT = BASE_DIR / "assets"
"""
    assert (
        "Before you deploy"
        not in init({**DJANGO, "shop/settings.py": settings}, "--host", "shop.test").stdout
    )

    table = read_valid_table()
    assert (table["persist"], table["static"]) == (["db.sqlite3", "var/media/"], {"/static": "assets"})
    assert_mentions(table["build-command"], "collectstatic")


@pytest.mark.parametrize(
    ("url", "is_asked"),
    [
        ('"/" + PREFIX + "static/"', True),
        ('"/shop/" + NAME', True),
        ('"/"', True),
        ('"//cdn/static/"', False),
    ],
)
def test_guesses_no_prefix_unless_the_static_url_is_a_plain_path(url: str, is_asked: bool) -> None:
    result = init({**DJANGO, "shop/settings.py": f'STATIC_URL = {url}\nSTATIC_ROOT = BASE_DIR / "assets"'})

    assert "static" not in read_valid_table()
    assert ("STATIC_URL" in result.stdout) == is_asked


def test_collects_static_files_although_the_settings_name_no_directory() -> None:
    manage = "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')"
    settings = "INSTALLED_APPS = ['django.contrib.staticfiles']\nSTATIC_URL = 'static/'"
    init({**DJANGO, "manage.py": manage, "shop/settings.py": settings})

    table = read_valid_table()
    assert table["static"] == {"/static": "staticfiles"}
    assert_mentions(table["build-command"], "shop.settings", "staticfiles", "collectstatic")


@pytest.mark.parametrize("files", [{"poetry.lock": ""}, {}])
def test_poetry_installs_only_the_dependencies(files: dict[str, str]) -> None:
    init({"app.py": "app = Flask()", "pyproject.toml": "[tool.poetry]", **files})
    assert_mentions(read_valid_table()["build-command"], "poetry install", "--no-root")


@pytest.mark.parametrize(
    ("instructions", "program", "volumes", "step"),
    [
        ("", "", None, ""),
        ('ENV D="/srv/db"\nVOLUME ["${D}", "/tmp"]', "open('/srv/db/a.db')", ["shop-db:/srv/db"], ""),
        ("VOLUME /a/db \\\n /b/db", "", ["shop-db:/a/db", "shop-b-db:/b/db"], ""),
        ("FROM base\nCOPY data data", "open('data/a.db')", ["shop-data:/app/data"], ""),
        ("", "UPLOAD_FOLDER = 'uploads'", ["shop-uploads:/app/uploads"], ""),
        ("ENV DATABASE=/data/a.db\nUSER app", "", ["shop-data:/data"], "chown -R app /data"),
        ("", "open('a.db')", ["shop-data:/data"], "/data/a.db"),
        ("", "open('lib/a.db')", ["shop-data:/data"], "/data/a.db"),
        ("WORKDIR /data\nCOPY . .", "open('a.db')", ["shop-storage:/storage"], "/storage/a.db"),
        ("", "open('db/a.db')", ["shop-data:/data"], "/data/a.db"),
        ("WORKDIR /srv\nCOPY db/m* store/m", "open('store/a.db')", ["shop-data:/data"], "/data/a.db"),
        ("VOLUME /app/db", "", ["shop-db:/app/db"], "move db/migrations/001.sql"),
        ("", "UPLOAD_FOLDER = 'db'", ["shop-uploads:/app/db/uploads"], "db/uploads/"),
        ("VOLUME /app", "", None, "remove VOLUME /app"),
    ],
)
def test_volumes_hold_the_data_and_never_the_code(
    instructions: str, program: str, volumes: list[str] | None, step: str
) -> None:
    dockerfile = f"FROM a AS base\nWORKDIR /app\nCOPY . .\n{instructions}\nEXPOSE 80"
    others = ("lib/code.py", "db/migrations/001.sql", "data/a.db", "data/a.db-wal", "data/.gitkeep")
    result = init({"Dockerfile": dockerfile, "app.py": program, **dict.fromkeys(others, "")})

    assert read_valid_table().get("volume") == volumes
    steps = result.stdout.partition("Before you deploy")[2]
    assert step in steps
    assert bool(steps) == bool(step)


@pytest.mark.parametrize(
    ("page", "program"),
    [("index.html", "inc/config.php"), ("index.html", "server.js"), ("public/index.html", "config.ru")],
)
def test_program_is_no_static_site(page: str, program: str) -> None:
    result = init({page: "", "app.js": "", program: ""})

    assert result.returncode == 1
    assert_mentions(result.stderr, program, "Procfile")
    assert not Path("lb.toml").exists()


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("main.ts", "Deno.serve(handle)"),
        ("app.js", "require('http').createServer(handle)"),
        ("api/index.mjs", "import express from 'express'"),
        ("deploy.sh", ""),
        ("users.db", ""),
        ("server.tar", ""),
        ("credentials.json", "{}"),
        ("downloads/passwords.txt", ""),
    ],
)
def test_static_site_publishes_no_source_or_data(name: str, text: str) -> None:
    write_files(Path.cwd(), {"index.html": f"<p>We use {name} here.</p>", name: text})
    with pytest.raises(ValueError, match=name):
        guess_service(Path.cwd())


def test_static_site_may_have_an_unknown_file_but_names_it() -> None:
    guess = guess_for({"index.html": "", "big.bin": ""})
    assert_mentions(guess.steps[0], "big.bin")


def test_output_directory_may_have_unknown_files_but_no_database() -> None:
    write_files(Path.cwd(), dict.fromkeys(("dist/index.html", "dist/search.index", "deploy.sh"), ""))
    assert guess_service(Path.cwd()) is not None

    write_files(Path.cwd(), {"dist/users.db": ""})
    with pytest.raises(ValueError, match=r"dist/users\.db"):
        guess_service(Path.cwd())


def test_static_site_may_have_scripts_downloads_and_ignored_files() -> None:
    files = {
        "index.html": '<a href="/files/tool%201.zip?v=2">Tool</a>',
        "app.js": "history.listen(render)",
        ".gitignore": "users.db",
    }
    others = ("files/tool 1.zip", "downloads/tool.tar.gz", "cv.pdf", "LICENSE", "users.db")
    assert init({**files, **dict.fromkeys(others, "")}).returncode == 0
    assert read_valid_table()["static"] == "."


@pytest.mark.parametrize(
    ("file", "path"),
    [("site.css", "static/uploads/"), ("cat.jpg", "static/"), (".gitkeep", "static/"), ("a.tmp", "static/")],
)
def test_upload_directory_is_persistent_only_without_code(file: str, path: str) -> None:
    files = {"config.py": "UPLOAD_FOLDER = 'static'", f"static/{file}": "", ".gitignore": "*.tmp"}
    git(write_files(Path.cwd(), {**FLASK, **files}), "init")

    guess = guess_service(Path.cwd())
    assert guess is not None
    assert guess.options["persist"] == [path]
    assert [path in step for step in guess.steps] == ([] if path == "static/" else [True])


@pytest.mark.parametrize(("other", "path"), [("data/.keep", "data/"), ("data/menu.json", "data/db.json")])
def test_json_database_is_kept_apart_from_content(other: str, path: str) -> None:
    files = {**package({"start": "json-server data/db.json"}), "data/db.json": "", other: ""}
    guess = guess_service(write_files(Path.cwd(), files))
    assert guess is not None
    assert guess.options["persist"] == [path]


def test_committed_database_is_not_persistent() -> None:
    write_files(Path.cwd(), {**FLASK, "db.py": "connect('films.db')", "films.db": ""})
    git(Path.cwd(), "init")
    git(Path.cwd(), "add", "films.db")

    init({})
    assert "persist" not in read_valid_table()


def test_names_what_the_user_must_supply() -> None:
    files = {
        "Procfile": "web: serve\nworker: celery",
        "manage.py": "",
        "a/settings.py": "os.environ['DATABASE_URL']",
    }
    result = init({**files, "a/models.py": "photo = models.ImageField()"})
    assert_mentions(result.stdout, "$PORT", "DATABASE_URL", "ALLOWED_HOSTS", "MEDIA_ROOT", "broker")
    assert_mentions(result.stderr, "absent.sock")


@pytest.mark.parametrize(
    ("backend", "files", "keys", "step"),
    [
        (
            "process",
            {**FLASK, "Dockerfile": "EXPOSE 80"},
            {"folder", "build-command", "command", "replicas"},
            "",
        ),
        ("process", {"Dockerfile": "EXPOSE 80"}, {"folder", "replicas"}, "`command`"),
        ("docker", {**FLASK, "Dockerfile": "EXPOSE 80"}, {"build", "web", "replica-port", "replicas"}, ""),
        ("docker", FLASK, {"build", "web", "replicas"}, "Dockerfile"),
        ("docker", package({"build": "vite build"}), {"static", "spa"}, "npm run build"),
        ("docker", {"index.html": ""}, {"static"}, ""),
    ],
)
def test_keys_fit_the_backend(backend: str, files: dict[str, str], keys: set[str], step: str) -> None:
    guess = guess_service(write_files(Path.cwd(), files), backend)
    assert guess is not None
    assert guess.options.keys() == keys
    assert [step in text for text in guess.steps] == ([True] if step else [])


def test_new_dockerignore_keeps_secrets_out_and_committed_inputs_in() -> None:
    write_files(Path.cwd(), {"Dockerfile": "FROM a\nCOPY .git .git", ".env": "A=1", ".env.production": ""})
    git(Path.cwd(), "init")
    git(Path.cwd(), "add", ".env.production")

    assert_mentions(init({}).stdout, ".dockerignore")
    assert read_valid_table()["env-file"] == ".env"
    lines = Path(".dockerignore").read_text().split()
    assert lines == [".env", "lb*.toml", ".env.*", "!.env.production", ".venv", "node_modules"]


@pytest.mark.parametrize(
    ("name", "before", "after"),
    [
        (".dockerignore", "dist", "dist\n.env\nlb*.toml\n"),
        (".dockerignore", ".env*\n*.toml\n", ".env*\n*.toml\n"),
        ("Dockerfile.dockerignore", "dist\n", "dist\n.env\nlb*.toml\n"),
    ],
)
def test_existing_dockerignore_gets_only_what_it_lacks(name: str, before: str, after: str) -> None:
    init({"Dockerfile": "FROM a", ".env": "A=1", name: before})
    read_valid_table()
    assert Path(name).read_text() == after


@pytest.mark.parametrize(
    ("files", "hint", "remedy"),
    [
        ({}, "web: COMMAND", {"Procfile": "web: serve $PORT"}),
        ({"app.py": "app = Flask()"}, "list the dependencies", {"requirements.txt": "flask"}),
        ({**GO, "main.go": "package main"}, "$PORT", {"main.go": GO_MAIN}),
    ],
)
def test_file_that_init_asks_for_ends_the_hint(
    files: dict[str, str], hint: str, remedy: dict[str, str]
) -> None:
    first = init(files)
    assert_mentions(first.stdout + first.stderr, hint)

    Path("lb.toml").unlink(missing_ok=True)
    second = init(remedy)
    assert second.returncode == 0
    assert hint not in second.stdout


@pytest.mark.parametrize(
    ("names", "key", "value"),
    [
        (["Dockerfile"], "replica-port", "8000"),
        (["requirements.txt"], "command", '"serve $PORT"'),
        (["Procfile"], "build-command", '"make"'),
        (["Procfile", ".env.example"], "env-file", '".env"'),
    ],
)
def test_key_that_init_asks_for_can_be_appended(names: list[str], key: str, value: str) -> None:
    files = {name: "web: serve $PORT" if name == "Procfile" else "" for name in names}
    assert_mentions(init(files).stdout.partition("Before you deploy")[2], key)

    write_files(Path.cwd(), {"lb.toml": f"{Path('lb.toml').read_text()}{key} = {value}", ".env": "A=1"})
    assert key in read_valid_table()
