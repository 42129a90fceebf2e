"""The rules of `init` for Python projects. They search the source code, and never import it."""

import re
from pathlib import Path

from loadbalancer.cli.project.guess import COMMAND_STEP, Guess, list_files, read_source
from loadbalancer.cli.project.python_build import add_python_build, has_dependency_file

_MODULES = ("app.py", "main.py", "wsgi.py", "server.py", "app/main.py", "*/main.py", "*/__init__.py")

_STREAMLIT_SCRIPTS = ("streamlit_app.py", "app.py", "main.py", "Home.py", "*.py")

_GUNICORN = "gunicorn --bind 127.0.0.1:$PORT"

_SERVERS = {"Flask": _GUNICORN, "FastAPI": "uvicorn --port $PORT"}


def guess_django(directory: Path) -> Guess | None:
    module = min(directory.glob("*/wsgi.py"), default=None)
    if module is None or not (directory / "manage.py").is_file():
        return None

    return _describe_server(directory, "Django", f"{_GUNICORN} {module.parent.name}.wsgi")


def guess_flask_or_fastapi(directory: Path) -> Guess | None:
    application = _find_application(directory)
    if application is None:
        return None

    framework, name = application
    return _describe_server(directory, framework, f"{_SERVERS[framework]} {name}")


def _find_application(directory: Path) -> tuple[str, str] | None:
    """Return the framework, and the application's name as a word of a command line."""
    for file in list_files(directory, _MODULES):
        source = read_source(file)
        module = ".".join(file.relative_to(directory).with_suffix("").parts).removesuffix(".__init__")

        if match := re.search(rf"(?m)^(\w+)(?:: \w+)? *= *(?:\w+\.)?({'|'.join(_SERVERS)})\(", source):
            return match[2], f"{module}:{match[1]}"
        if "Flask(" in source and re.search(r"(?m)^def create_app\(", source):
            return "Flask", f"'{module}:create_app()'"
    return None


def guess_streamlit(directory: Path) -> Guess | None:
    for file in list_files(directory, _STREAMLIT_SCRIPTS):
        is_script = re.search(r"(?m)^import streamlit\b", read_source(file))
        if not (is_script and re.fullmatch(r"[\w.-]+", file.name)):
            continue

        options = "--server.address 127.0.0.1 --server.port $PORT --server.headless true"
        guess = _describe_server(directory, "Streamlit", f"streamlit run {file.name} {options}")
        guess.options["heartbeat-path"] = "/_stcore/health"
        guess.notes.append("Streamlit responds even if the script fails, so open the site after each `up`.")
        return guess
    return None


def guess_python(directory: Path) -> Guess | None:
    if not has_dependency_file(directory):
        return None

    guess = Guess("a Python project", {}, [COMMAND_STEP])
    add_python_build(guess, directory)
    return guess


def find_migration(directory: Path) -> str:
    """Return the command that migrates the project's database, or an empty string if it has none."""
    if (directory / "manage.py").is_file():
        return "python manage.py migrate --noinput"
    if (directory / "alembic.ini").is_file():
        # Unlike the program `alembic`, this finds the project's modules without a setting.
        return "python -m alembic upgrade head"
    if "current_app" not in read_source(*list_files(directory, ("migrations/env.py",))):
        return ""

    # The project uses Flask-Migrate. Flask finds the application by itself if `.flaskenv` names it.
    application = _find_application(directory)
    if application is None or (directory / ".flaskenv").is_file():
        return "flask db upgrade"
    return f"flask --app {application[1]} db upgrade"


def _describe_server(directory: Path, framework: str, command: str) -> Guess:
    guess = Guess(f"a {framework} project", {"command": command})
    if not has_dependency_file(directory):
        guess.missing_file_step = "list the dependencies in requirements.txt"
        guess.steps.append(guess.missing_file_step)

    # Many projects list no production server.
    add_python_build(guess, directory, command.split()[0])
    return guess
