"""The rules by which `init` guesses the keys of a service from the files of a directory.

The first rule that recognizes the directory wins. No rule runs any code of the project.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from loadbalancer.config.text_file import read_text


@dataclass
class Guess:
    """What a rule has found, the keys that follow from it, and what the user must still do."""

    found: str
    options: dict[str, str | int | bool]
    steps: list[str] = field(default_factory=list)


_COMMAND_STEP = "set `command` in lb.toml to a command that serves HTTP on $PORT"

_NODE_INSTALLERS = {
    "package-lock.json": "npm ci --include=dev",
    "pnpm-lock.yaml": "npx --yes pnpm install --frozen-lockfile",
    "yarn.lock": "npx --yes yarn install --frozen-lockfile",
    "package.json": "npm install --include=dev",
}

_PYTHON_INSTALLERS = {
    "requirements.txt": "python3 -m venv .venv && .venv/bin/pip install -r requirements.txt",
    "uv.lock": "uv sync --frozen",
    "Pipfile": "python3 -m venv .venv && .venv/bin/pip install pipenv && .venv/bin/pipenv install",
    "pyproject.toml": "python3 -m venv .venv && .venv/bin/pip install .",
}

_PYTHON_MODULES = ("app.py", "main.py", "wsgi.py", "server.py", "app/main.py", "app/__init__.py")

_GUNICORN = "gunicorn --bind 127.0.0.1:$PORT"

_PYTHON_SERVERS = {"Flask": _GUNICORN, "FastAPI": "uvicorn --port $PORT"}

_STATIC_BUILDERS = {"vite": "dist", "react-scripts": "build"}


def guess_service(directory: Path) -> Guess | None:
    """Apply the rules. Raise `ValueError` if a file that they need is unreadable."""
    return next(filter(None, (rule(directory) for rule in _RULES)), None)


def find_exposed_port(dockerfile: Path) -> int | None:
    """Return the first TCP port that the last stage exposes, or else the one in its command."""
    stage = re.split(r"(?im)^\s*FROM\s", dockerfile.read_text("utf-8-sig", errors="replace"))[-1]
    match = re.search(r"(?im)^\s*EXPOSE\s+(\d{1,5})(?:/tcp)?(?!\S)", stage)
    match = match or re.search(r"(?im)^\s*CMD\s.*(?:--port\W+|0\.0\.0\.0:)(\d{1,5})\b", stage)
    return int(match[1]) if match else None


def _guess_dockerfile(directory: Path) -> Guess | None:
    if not (directory / "Dockerfile").is_file():
        return None
    if port := find_exposed_port(directory / "Dockerfile"):
        return Guess(f"a Dockerfile that exposes port {port}", {"build": ".", "replica-port": port})
    step = "set `replica-port` in lb.toml to the program's port, unless the program listens on $PORT"
    return Guess("a Dockerfile", {"build": "."}, [step])


def _guess_procfile(directory: Path) -> Guess | None:
    if not (directory / "Procfile").is_file():
        return None
    build = [*_list_node_steps(directory), *_find_installer(directory, _PYTHON_INSTALLERS)]
    steps = [] if build else ["set `build-command` in lb.toml if the program has dependencies to install"]
    if re.search(r"(?m)^web\s*:(?!.*PORT)", read_text(directory / "Procfile")):
        steps.append("make sure that the Procfile's web command listens on $PORT")
    options = {**_describe_folder(build), "procfile": "Procfile"}
    return Guess("a Procfile", options, [*steps, *_list_django_steps(directory)])


def _guess_django(directory: Path) -> Guess | None:
    module = min(directory.glob("*/wsgi.py"), default=None)
    if module is None or not (directory / "manage.py").is_file():
        return None
    guess = _describe_python(directory, "Django", f"{_GUNICORN} {module.parent.name}.wsgi")
    guess.options["release-command"] = "python manage.py migrate --noinput"
    guess.steps += _list_django_steps(directory)
    return guess


def _guess_python_framework(directory: Path) -> Guess | None:
    for name in _PYTHON_MODULES:
        source = read_text(directory / name, is_python=True) if (directory / name).is_file() else ""
        if match := re.search(rf"(?m)^(\w+)(?:: \w+)? *= *(?:\w+\.)?({'|'.join(_PYTHON_SERVERS)})\(", source):
            module = name.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            return _describe_python(directory, match[2], f"{_PYTHON_SERVERS[match[2]]} {module}:{match[1]}")
    return None


def _guess_node(directory: Path) -> Guess | None:
    if not (directory / "package.json").is_file():
        return None
    scripts = _read_scripts(directory)
    options = _describe_folder(_list_node_steps(directory))
    for builder, output in _STATIC_BUILDERS.items():
        if f"{builder} build" in str(scripts.get("build")) and builder in str(scripts.get("start", builder)):
            return Guess(f"a site that {builder} builds", {**options, "static": output, "spa": True})
    if "start" in scripts or (directory / "server.js").is_file():
        step = "make sure that the program listens on process.env.PORT"
        return Guess("a package.json", {**options, "command": "npm start"}, [step])
    return Guess("a package.json without a start script", options, [_COMMAND_STEP])


def _guess_python(directory: Path) -> Guess | None:
    build = _find_installer(directory, _PYTHON_INSTALLERS)
    return Guess("a Python project", _describe_folder(build), [_COMMAND_STEP]) if build else None


def _guess_static(directory: Path) -> Guess | None:
    for name in ("dist", "build", "_site", "public", "."):
        if (directory / name / "index.html").is_file():
            return Guess(Path(name, "index.html").as_posix(), {"static": name})
    return None


_RULES: tuple[Callable[[Path], Guess | None], ...] = (
    _guess_dockerfile,
    _guess_procfile,
    _guess_django,
    _guess_python_framework,
    _guess_node,
    _guess_python,
    _guess_static,
)


def _describe_python(directory: Path, framework: str, command: str) -> Guess:
    build = _find_installer(directory, _PYTHON_INSTALLERS)
    steps = [] if build else ["list the dependencies in requirements.txt"]
    build = build or [_PYTHON_INSTALLERS["requirements.txt"]]
    # Many projects list no production server. One that they do list keeps its version.
    pip = "uv pip" if build == [_PYTHON_INSTALLERS["uv.lock"]] else ".venv/bin/pip"
    build.append(f"{pip} install {command.split()[0]}")
    return Guess(f"a {framework} project", {**_describe_folder(build), "command": command}, steps)


def _list_django_steps(directory: Path) -> list[str]:
    if not (directory / "manage.py").is_file():
        return []
    files = [*directory.glob("*/settings.py"), *directory.glob("*/settings/*.py")]
    source = "\n".join(read_text(file, is_python=True) for file in files)
    names = sorted({*re.findall(r"""(?:getenv|environ|environ\.get)[(\[]["'](\w+)""", source)})
    return [
        *([f"set the variables that the site needs in an `env-file`: {', '.join(names)}"] if names else []),
        "add the site's host to Django's ALLOWED_HOSTS",
        "add `python manage.py collectstatic --noinput` to `build-command` if the site has static files",
        'add persist = ["db.sqlite3"] to lb.toml if the site uses SQLite',
    ]


def _describe_folder(build: list[str]) -> dict[str, str | int | bool]:
    if not (command := " && ".join(build)):
        return {"folder": "."}
    return {"folder": ".", "build-command": f"sh -c '{command}'" if "&&" in command else command}


def _find_installer(directory: Path, installers: dict[str, str]) -> list[str]:
    return [command for name, command in installers.items() if (directory / name).is_file()][:1]


def _list_node_steps(directory: Path) -> list[str]:
    if not (directory / "package.json").is_file():
        return []
    build = ["npm run build"] if "build" in _read_scripts(directory) else []
    return [*_find_installer(directory, _NODE_INSTALLERS), *build]


def _read_scripts(directory: Path) -> dict[str, Any]:
    try:
        package = json.loads(read_text(directory / "package.json"))
    except json.JSONDecodeError as error:
        raise ValueError(f"package.json is not valid JSON: {error}") from None
    scripts = package.get("scripts") if isinstance(package, dict) else None
    return scripts if isinstance(scripts, dict) else {}
