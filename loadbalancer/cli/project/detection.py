"""The rules by which `init` guesses the keys of a service from the files of a directory.

The first rule that recognizes the directory wins. No rule runs any code of the project.
"""

import re
from collections.abc import Callable
from pathlib import Path

from loadbalancer.artifacts.dockerignore import find_dockerfile
from loadbalancer.cli.project import data_rules, django_rules, node_rules, python_rules, static_rules
from loadbalancer.cli.project.dockerfile import find_exposed_port, read_image
from loadbalancer.cli.project.guess import Guess, list_files, read_source
from loadbalancer.cli.project.python_build import add_python_build, has_dependency_file
from loadbalancer.config.values.text_file import read_text

_GO_BUILD = "go build -o bin/"

_PYTHON_LAUNCHER = re.compile(r"(?<!\S)(poetry|pipenv|pdm) +run +(?:-- +)?")

_MIGRATION = re.compile(r"(?m)^(?!\s*#|RUN\b).*\b(migrate|(alembic|db)\W+upgrade)\b")


def guess_service(
    directory: Path, backend: str | None = None, host: str | None = None, service: str = "web"
) -> Guess | None:
    """Apply the rules. Raise `ValueError` if a file is unreadable, or if a static site has private files.

    Args:
        backend: The server's backend, or None if it is unknown.
        host: The host that the service will have.
        service: The name that it will have.
    """
    guess = None
    if backend != "process":
        guess = _guess_dockerfile(directory, service)
    guess = guess or _guess_folder(directory, host)

    if guess is None and find_dockerfile(directory).is_file():
        step = "set `build-command` and `command` to what the Dockerfile does, or change the server's backend"
        guess = Guess("a Dockerfile", {"folder": "."}, [step])
    if guess is None:
        return None

    if backend == "process" and find_dockerfile(directory).is_file():
        guess.notes.append(
            "The server runs processes, so the Dockerfile is not used. To use it, restart the server's "
            "`serve` with `--backend docker`, delete lb.toml, and run `init` again."
        )
    if backend not in (None, "process") and "folder" in guess.options:
        guess = _adapt_to_containers(guess)

    # An image's own command would otherwise stop being the web process when a worker or a cron job is added.
    if "build" in guess.options:
        guess.options["web"] = True

    # No rule can tell whether a program keeps data in its memory, of which each replica would have its own.
    if guess.has_replicas:
        guess.options["replicas"] = 1
    return guess


def _guess_dockerfile(directory: Path, service: str) -> Guess | None:
    dockerfile = find_dockerfile(directory)
    if not dockerfile.is_file():
        return None

    if port := find_exposed_port(dockerfile):
        guess = Guess(f"a {dockerfile.name} that exposes port {port}", {"build": ".", "replica-port": port})
    else:
        step = "set `replica-port` in lb.toml to the program's port, unless the program listens on $PORT"
        guess = Guess(f"a {dockerfile.name}", {"build": "."}, [step])

    image = read_image(dockerfile)
    migration = python_rules.find_migration(directory)
    start_scripts = read_source(
        dockerfile, *list_files(directory, ("*.sh", "*/*entrypoint*", "*/*start*.sh"))
    )
    if migration and not _MIGRATION.search(start_scripts):
        # An entry point would get the command as its arguments, and a launcher hides the project's Python.
        if image.has_entrypoint or re.search(r"\b(uv|poetry|pipenv)\W+run\b", start_scripts):
            guess.steps.append(
                f"set `release-command` in lb.toml to what runs this in the image: {migration}"
            )
        else:
            guess.options["release-command"] = migration

    if (directory / "manage.py").is_file():
        django_rules.add_production_mode(guess, directory, read_source(dockerfile))
    data_rules.add_volumes(guess, directory, image, service)
    return guess


def _guess_folder(directory: Path, host: str | None) -> Guess | None:
    """Return the keys for a server that runs processes."""
    guess = next(filter(None, (rule(directory) for rule in _RULES)), None)
    if guess is None:
        return None

    if guess.has_replicas:
        procfile = read_source(*list_files(directory, ("Procfile",)))
        is_migrated = re.search(r"(?m)^release\s*:", procfile) or _MIGRATION.search(procfile)
        if not is_migrated and (migration := python_rules.find_migration(directory)):
            guess.options["release-command"] = migration

        if (directory / "manage.py").is_file():
            django_rules.add_production_mode(guess, directory)
            django_rules.add_settings(guess, directory, host)
        data_rules.add_persistent_paths(guess, directory)

    if guess.build:
        guess.options = {"folder": ".", "build-command": _join_steps(guess.build), **guess.options}
    elif guess.has_replicas:
        guess.options = {"folder": ".", **guess.options}
    return guess


def _join_steps(steps: list[str]) -> str:
    script = "\n".join(steps)
    return f"{script}\n" if "\n" in script else script


def _adapt_to_containers(guess: Guess) -> Guess:
    """Return what a server of containers needs in place of a folder. It runs no `build-command`."""
    if guess.has_replicas:
        step = "the server runs containers, so add a Dockerfile whose program listens on 0.0.0.0:$PORT"
        return Guess(guess.found, {"build": "."}, [step], missing_file_step=step)

    step = f"the server runs containers, so build the site here before each `up`: {guess.build[-1]}"
    options = {key: value for key, value in guess.options.items() if key in ("static", "spa")}
    return Guess(guess.found, options, [*guess.steps, step])


def _guess_procfile(directory: Path) -> Guess | None:
    if not (directory / "Procfile").is_file():
        return None

    text = read_text(directory / "Procfile")
    match = re.search(r"(?m)^web\s*:\s*(.*)", text)
    web = match[1].strip() if match else ""
    guess = Guess("a Procfile", {"procfile": "Procfile"})

    guess.build = node_rules.list_node_steps(directory)
    if has_dependency_file(directory):
        add_python_build(guess, directory, *re.findall(r"\b(gunicorn|uvicorn)\b", web)[:1])
    if programs := _find_go_programs(directory):
        guess.build.append(f"{_GO_BUILD} {' '.join(programs.values())}")
        # Heroku has bin/ on the PATH, so a Procfile for it names the program without its directory.
        if web.partition(" ")[0] in programs:
            guess.options["command"] = f"bin/{web}"

    # Beside Python or Go, a package.json usually only builds the assets.
    is_node = re.search(r"\b(node|np[mx]|pnpm|yarn|bun)\b", text) or not (
        programs or has_dependency_file(directory)
    )
    if is_node and (directory / "package.json").is_file():
        node_rules.add_runtime(guess, directory, text)
    _drop_python_launchers(guess, text)

    if not guess.build:
        guess.steps.append("set `build-command` in lb.toml if the program has dependencies to install")
    if queue := re.search(r"\b(celery|rq|dramatiq|sidekiq)\b", text):
        guess.steps.append(f"run a broker for {queue[1]}, such as Redis, and set its address in `env`")

    if web and (step := _check_web_address(directory, web)):
        guess.steps.append(step)
    return guess


def _drop_python_launchers(guess: Guess, procfile: str) -> None:
    """Do without `poetry run` and its like. Only the build has those tools, and `.venv` is on the PATH."""
    for process, command in re.findall(r"(?m)^([\w-]+)\s*:\s*(.*)", procfile):
        if not (launcher := _PYTHON_LAUNCHER.search(command)):
            continue

        reason = f"the server may lack {launcher[1]}, and the installed programs run without it"
        if key := {"web": "command", "release": "release-command"}.get(process):
            guess.options[key] = _PYTHON_LAUNCHER.sub("", command).strip()
            guess.notes.append(f"`{key}` replaces the Procfile's {process} line, because {reason}.")
        else:
            guess.steps.append(f"remove `{launcher[1]} run` from the Procfile's {process} line; {reason}")


def _check_web_address(directory: Path, web: str) -> str:
    """Return what the user must do so that a Procfile's web command listens on 127.0.0.1:$PORT, or ""."""
    reason = "or other machines can bypass the load balancer"
    if re.search(r"0\.0\.0\.0|(?<!\S)(--bind=)?:\$\{?PORT", web):
        return f"make the Procfile's web command listen on 127.0.0.1 instead of all addresses, {reason}"

    # Unless it is given an address, gunicorn reads $PORT by itself, and listens on all addresses.
    has_config = re.search(r" (-c|--config)\b", web) or (directory / "gunicorn.conf.py").is_file()
    if re.search(r"\bgunicorn\b(?!.* (-b|--bind))", web) and not has_config:
        return f"add --bind 127.0.0.1:$PORT to gunicorn in the Procfile, {reason}"

    if "PORT" in web or _reads_port_in_go(directory):
        return ""
    return "make sure that the Procfile's web command listens on 127.0.0.1:$PORT"


def _guess_hugo(directory: Path) -> Guess | None:
    has_old_config = (directory / "config.toml").is_file() and (directory / "archetypes").is_dir()
    if not (has_old_config or list_files(directory, ("hugo.toml", "hugo.yaml", "config/_default/hugo.*"))):
        return None
    return Guess("a site that Hugo builds", {"static": "public"}, build=["hugo"])


def _guess_mkdocs(directory: Path) -> Guess | None:
    if not (directory / "mkdocs.yml").is_file():
        return None

    theme = "mkdocs-material" if "material" in read_source(directory / "mkdocs.yml") else "mkdocs"
    guess = Guess("a site that MkDocs builds", {"static": "site"})
    add_python_build(guess, directory, theme)
    guess.build.append("mkdocs build")
    return guess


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
    static_rules.guess_static,
)
