"""The rules of `init` for Python projects. They search the source code, and never import it."""

import re
from pathlib import Path

from loadbalancer.artifacts.file_selection import query_git
from loadbalancer.cli.project.guess import COMMAND_STEP, Guess, find_installer, list_files, read_source

_INSTALLERS = {
    "requirements.txt": "python3 -m venv .venv && .venv/bin/pip install -r requirements.txt",
    "uv.lock": "uv sync --frozen",
    "Pipfile": "python3 -m venv .venv && .venv/bin/pip install pipenv && .venv/bin/pipenv install",
    "pyproject.toml": "python3 -m venv .venv && .venv/bin/pip install .",
}

DJANGO_MIGRATION = "python manage.py migrate --noinput"

_MODULES = ("app.py", "main.py", "wsgi.py", "server.py", "app/main.py", "*/__init__.py")

_STREAMLIT_SCRIPTS = ("streamlit_app.py", "app.py", "main.py", "Home.py", "*.py")

_GUNICORN = "gunicorn --bind 127.0.0.1:$PORT"

_SERVERS = {"Flask": _GUNICORN, "FastAPI": "uvicorn --port $PORT"}

_DATABASE_FILE = r"""["'](?:sqlite:///)?(?:\./)?(\w[\w/-]*\.(?:db|sqlite3?))["']"""


def guess_django(directory: Path) -> Guess | None:
    module = min(directory.glob("*/wsgi.py"), default=None)
    if module is None or not (directory / "manage.py").is_file():
        return None

    guess = _describe_server(directory, "Django", f"{_GUNICORN} {module.parent.name}.wsgi")
    guess.options["release-command"] = DJANGO_MIGRATION
    return guess


def guess_flask_or_fastapi(directory: Path) -> Guess | None:
    for file in list_files(directory, _MODULES):
        source = read_source(file)
        module = ".".join(file.relative_to(directory).with_suffix("").parts).removesuffix(".__init__")

        if match := re.search(rf"(?m)^(\w+)(?:: \w+)? *= *(?:\w+\.)?({'|'.join(_SERVERS)})\(", source):
            return _describe_server(directory, match[2], f"{_SERVERS[match[2]]} {module}:{match[1]}")
        if "Flask(" in source and re.search(r"(?m)^def create_app\(", source):
            return _describe_server(directory, "Flask", f"{_GUNICORN} '{module}:create_app()'")
    return None


def guess_streamlit(directory: Path) -> Guess | None:
    for file in list_files(directory, _STREAMLIT_SCRIPTS):
        is_script = re.search(r"(?m)^import streamlit\b", read_source(file))
        if not (is_script and re.fullmatch(r"[\w.-]+", file.name)):
            continue

        options = "--server.address 127.0.0.1 --server.port $PORT --server.headless true"
        guess = _describe_server(directory, "Streamlit", f"streamlit run {file.name} {options}")
        guess.options["heartbeat-path"] = "/_stcore/health"
        # A session lives in the memory of one process, which must also get its uploads and downloads.
        guess.options["replicas"] = 1
        return guess
    return None


def guess_python(directory: Path) -> Guess | None:
    build = list_python_steps(directory)
    return Guess("a Python project", {}, [COMMAND_STEP], build) if build else None


def list_python_steps(directory: Path, *programs: str) -> list[str]:
    """Return the commands that install the project's dependencies, or nothing if it lists none.

    Args:
        programs: Packages to install as well. One that the project lists keeps its version.
    """
    build = find_installer(directory, _INSTALLERS)
    if build and programs:
        pip = "uv pip" if build == [_INSTALLERS["uv.lock"]] else ".venv/bin/pip"
        build.append(f"{pip} install {' '.join(programs)}")
    return build


def add_python_data(guess: Guess, directory: Path, host: str | None) -> None:
    """Add the keys and steps that follow from where a Python program keeps its files."""
    if (directory / "manage.py").is_file():
        _add_django_settings(guess, directory, host)
        return

    files = list_files(directory, ("*.py", "*/*.py"))
    programs = [file for file in files if not file.relative_to(directory).parts[0].startswith("test")]
    source = read_source(*programs)

    # Flask-SQLAlchemy puts a relative path below the instance folder.
    if re.search(r"""\.instance_path|SQLALCHEMY_DATABASE_URI.*["']sqlite:///\w""", source):
        guess.options["persist"] = ["instance/"]
        return

    # A committed database is content, which each version brings along.
    databases = sorted(set(re.findall(_DATABASE_FILE, source)))
    if databases := [name for name in databases if not query_git(directory, "ls-files", "--", name)]:
        guess.options["persist"] = databases


def _add_django_settings(guess: Guess, directory: Path, host: str | None) -> None:
    settings = read_source(*list_files(directory, ("*/settings.py", "*/settings/*.py")))
    settings = re.sub(r"(?m)^\s*#.*", "", settings)

    names = sorted(set(re.findall(r"""(?:getenv|environ|environ\.get)[(\[]["'](\w+)""", settings)))
    if names:
        guess.steps.append(f"set the variables that the site needs in an `env-file`: {', '.join(names)}")

    hosts = " ".join(re.findall(r"(?m)^\s*ALLOWED_HOSTS\s*\+?=\s*[\[(]([^\])]*)", settings))
    if {"*", host}.isdisjoint(re.findall(r"""["']([^"']+)["']""", hosts)):
        guess.steps.append(f"add {host or 'the host of the site'} to Django's ALLOWED_HOSTS")

    if static_root := _find_django_directory(settings, "STATIC_ROOT"):
        guess.build.append("python manage.py collectstatic --noinput")
        url = re.search(r"""(?m)^STATIC_URL\s*=\s*["']/?([\w/-]+?)/?["']""", settings)
        if url and "whitenoise" not in settings:
            guess.options["static"] = {f"/{url[1]}": static_root}
    elif "STATIC_ROOT" in settings:
        guess.steps.append("add `python manage.py collectstatic --noinput` to `build-command`")
    else:
        guess.steps.append(
            "if the site has static files, set STATIC_ROOT, add `python manage.py collectstatic --noinput` "
            "to `build-command`, and name that directory in `static`"
        )

    persist = sorted(set(re.findall(_DATABASE_FILE, settings)))
    models = read_source(*list_files(directory, ("*/models.py", "*/models/*.py")))
    if media_root := _find_django_directory(settings, "MEDIA_ROOT"):
        persist.append(f"{media_root}/")
    elif "MEDIA_ROOT" in settings or re.search(r"\b(File|Image)Field\(", models):
        guess.steps.append("add the directory of the uploads, which MEDIA_ROOT must name, to `persist`")
    if persist:
        guess.options["persist"] = persist


def _find_django_directory(settings: str, name: str) -> str:
    """Return the directory that a setting names below `BASE_DIR`, or "" if it is written in another way."""
    values = re.findall(rf"(?m)^{name}\s*=\s*([^#\n]*)", settings)
    part = r"""\s*[/,]\s*["']([\w-][\w./-]*)["']"""
    if not values or not re.fullmatch(rf"(?:os\.path\.join\(|str\()?BASE_DIR(?:{part})+\)?\s*", values[-1]):
        return ""
    return "/".join(directory.strip("/") for directory in re.findall(part, values[-1]))


def _describe_server(directory: Path, framework: str, command: str) -> Guess:
    # Many projects list no production server.
    program = command.split()[0]
    guess = Guess(f"a {framework} project", {"command": command}, build=list_python_steps(directory, program))
    if not guess.build:
        guess.steps.append("list the dependencies in requirements.txt")
        guess.build = [_INSTALLERS["requirements.txt"], f".venv/bin/pip install {program}"]
    return guess
