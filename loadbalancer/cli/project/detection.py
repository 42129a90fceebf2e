"""The rules by which `init` guesses the keys of a service from the files of a directory.

The first rule that recognizes the directory wins. No rule runs any code of the project.
"""

import re
from collections.abc import Callable
from pathlib import Path

from loadbalancer.api.defaults import DEFAULT_REPLICAS
from loadbalancer.cli.project import node_rules, python_rules
from loadbalancer.cli.project.guess import Guess, list_files, read_source
from loadbalancer.config.values.text_file import read_text

_GO_BUILD = "go build -o bin/"


def guess_service(directory: Path, backend: str | None = None, host: str | None = None) -> Guess | None:
    """Apply the rules. Raise `ValueError` if a file that they need is unreadable.

    Args:
        backend: The server's backend, or None if it is unknown.
        host: The host that the service will have.
    """
    guess = None
    if backend != "process":
        guess = _guess_dockerfile(directory)
    guess = guess or _guess_folder(directory, host)

    if guess is None and (directory / "Dockerfile").is_file():
        step = "the server runs processes, so set `build-command` and `command` to what the Dockerfile does"
        guess = Guess("a Dockerfile", {"folder": "."}, [step])
    if guess is None:
        return None

    if backend not in (None, "process") and "folder" in guess.options:
        guess = _adapt_to_containers(guess)
    if guess.has_replicas:
        guess.options.setdefault("replicas", DEFAULT_REPLICAS)
    return guess


def find_exposed_port(dockerfile: Path) -> int | None:
    """Return the first TCP port that the last stage exposes, or else the one in its command."""
    stage = re.split(r"(?im)^\s*FROM\s", read_source(dockerfile))[-1]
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


def _guess_folder(directory: Path, host: str | None) -> Guess | None:
    """Return the keys for a server that runs processes."""
    guess = next(filter(None, (rule(directory) for rule in _RULES)), None)
    if guess is None:
        return None

    if guess.has_replicas:
        python_rules.add_python_data(guess, directory, host)

    if guess.build:
        guess.options = {"folder": ".", "build-command": " && ".join(guess.build), **guess.options}
    elif guess.has_replicas:
        guess.options = {"folder": ".", **guess.options}
    return guess


def _adapt_to_containers(guess: Guess) -> Guess:
    """Return what a server of containers needs in place of a folder. It runs no `build-command`."""
    if guess.has_replicas:
        step = "the server runs containers, so add a Dockerfile whose program listens on 0.0.0.0:$PORT"
        options = {key: value for key, value in guess.options.items() if key == "replicas"}
        return Guess(guess.found, {"build": ".", **options}, [step])

    step = f"the server runs containers, so build the site here before each `up`: {guess.build[-1]}"
    options = {key: value for key, value in guess.options.items() if key in ("static", "spa")}
    return Guess(guess.found, options, [step])


def _guess_procfile(directory: Path) -> Guess | None:
    if not (directory / "Procfile").is_file():
        return None

    text = read_text(directory / "Procfile")
    match = re.search(r"(?m)^web\s*:\s*(.*)", text)
    web = match[1].strip() if match else ""
    guess = Guess("a Procfile", {"procfile": "Procfile"})
    if (directory / "manage.py").is_file() and not re.search(r"(?m)^release\s*:|^[^#\n]*migrate", text):
        guess.options["release-command"] = python_rules.DJANGO_MIGRATION

    servers = re.findall(r"\b(gunicorn|uvicorn)\b", web)[:1]
    guess.build = [
        *node_rules.list_node_steps(directory),
        *python_rules.list_python_steps(directory, *servers),
    ]
    if programs := _find_go_programs(directory):
        guess.build.append(f"{_GO_BUILD} {' '.join(programs.values())}")
        # Heroku has bin/ on the PATH, so a Procfile for it names the program without its directory.
        if web.partition(" ")[0] in programs:
            guess.options["command"] = f"bin/{web}"

    if not guess.build:
        guess.steps.append("set `build-command` in lb.toml if the program has dependencies to install")
    if queue := re.search(r"\b(celery|rq|dramatiq|sidekiq)\b", text):
        guess.steps.append(f"run a broker for {queue[1]}, such as Redis, and set its address in `env`")

    # Unless it is given an address, gunicorn reads $PORT by itself.
    uses_port = "PORT" in web or re.search(r"\bgunicorn\b(?!.* (-b|--bind))", web)
    if web and not uses_port and not _reads_port_in_go(directory):
        guess.steps.append("make sure that the Procfile's web command listens on $PORT")
    return guess


def _guess_hugo(directory: Path) -> Guess | None:
    has_old_config = (directory / "config.toml").is_file() and (directory / "archetypes").is_dir()
    if not (has_old_config or list_files(directory, ("hugo.toml", "hugo.yaml", "config/_default/hugo.*"))):
        return None
    return Guess("a site that Hugo builds", {"static": "public"}, build=["hugo"])


def _guess_mkdocs(directory: Path) -> Guess | None:
    if not (directory / "mkdocs.yml").is_file():
        return None

    theme = "mkdocs-material" if "material" in read_source(directory / "mkdocs.yml") else "mkdocs"
    build = python_rules.list_python_steps(directory, theme)
    build = build or ["python3 -m venv .venv", f".venv/bin/pip install {theme}"]
    return Guess("a site that MkDocs builds", {"static": "site"}, build=[*build, "mkdocs build"])


def _guess_go(directory: Path) -> Guess | None:
    programs = _find_go_programs(directory)
    if not programs:
        return None

    name = next((name for name in ("server", "web", "api") if name in programs), next(iter(programs)))
    guess = Guess("a Go module", {"command": f"bin/{name}"})
    guess.build = [*node_rules.list_node_steps(directory), f"{_GO_BUILD}{name} {programs[name]}"]

    if len(programs) > 1:
        guess.steps.append(f"make sure that {programs[name]} is the web server")
    if not _reads_port_in_go(directory):
        guess.steps.append(
            "make the program listen on 127.0.0.1:$PORT, or add its flag for that to `command`"
        )
    return guess


def _reads_port_in_go(directory: Path) -> bool:
    return '"PORT"' in read_source(*list_files(directory, ("*.go", "*/*.go", "*/*/*.go")))


def _find_go_programs(directory: Path) -> dict[str, str]:
    """Return the path of each main package of a Go module, by the name that `go build` gives its program."""
    module = re.search(r"(?m)^module\s+(\S+)", read_source(*list_files(directory, ("go.mod",))))
    if module is None:
        return {}

    programs = {}
    for file in list_files(directory, ("*.go", "cmd/*.go", "cmd/*/*.go")):
        if not re.search(r"(?m)^package main\b", read_source(file)):
            continue
        if file.parent == directory:
            programs[re.sub(r"/v\d+$", "", module[1]).rpartition("/")[2]] = "."
        else:
            programs[file.parent.name] = f"./{file.parent.relative_to(directory).as_posix()}"
    return programs


def _guess_static(directory: Path) -> Guess | None:
    for name in ("dist", "build", "_site", "public", "."):
        if (directory / name / "index.html").is_file():
            return Guess(Path(name, "index.html").as_posix(), {"static": name})
    return None


_RULES: tuple[Callable[[Path], Guess | None], ...] = (
    _guess_procfile,
    python_rules.guess_django,
    python_rules.guess_flask_or_fastapi,
    python_rules.guess_streamlit,
    _guess_hugo,
    _guess_go,
    node_rules.guess_node,
    _guess_mkdocs,
    python_rules.guess_python,
    _guess_static,
)
