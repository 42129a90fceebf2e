"""The rules of `init` for a directory with a `package.json`."""

import json
import re
from pathlib import Path
from typing import Any

from loadbalancer.cli.project.guess import (
    COMMAND_STEP,
    Guess,
    find_installer,
    list_files,
    read_source,
)
from loadbalancer.config.values.text_file import read_text

_INSTALLERS = {
    "package-lock.json": "npm ci --include=dev",
    "pnpm-lock.yaml": "{pnpm} install --frozen-lockfile --prod=false",
    "yarn.lock": "npx --yes yarn install --frozen-lockfile",
    "package.json": "npm install --include=dev",
}

_PNPM_BY_LOCKFILE = {"5": "7", "6": "8", "9": "10"}
"""The major version of pnpm for that of a lock file. Other versions of pnpm refuse or rewrite the file."""

_SITE_GENERATORS = {
    # The program in the build script: its output, and whether that is a single-page application.
    "eleventy": ("_site", False),
    "astro build": ("dist", False),
    "docusaurus build": ("build", False),
    "vite build": ("dist", True),
    "react-scripts build": ("build", True),
}

_SERVER_PACKAGES = ("@astrojs/node", "@sveltejs/adapter-node")
"""With one of these, a generator builds a server, and not a directory of pages."""


def guess_node(directory: Path) -> Guess | None:
    if not (directory / "package.json").is_file():
        return None

    package = _read_package(directory)
    build = list_node_steps(directory)
    if site := _guess_generated_site(directory, package, build):
        return site

    start = _get_table(package, "scripts").get("start")
    if start == "next start":
        command = "npm start -- --hostname 127.0.0.1"
        return Guess("a Next.js project", {"command": command}, build=build)
    if start or (directory / "server.js").is_file():
        step = "make sure that the program listens on process.env.PORT"
        return Guess("a package.json", {"command": "npm start"}, [step], build)
    return Guess("a package.json without a start script", {}, [COMMAND_STEP], build)


def list_node_steps(directory: Path) -> list[str]:
    """Return the commands that install the packages and run the build script."""
    if not (directory / "package.json").is_file():
        return []

    package = _read_package(directory)
    (installer,) = find_installer(directory, _INSTALLERS)
    runner = "npm"
    if "{pnpm}" in installer:
        # The scripts of such a project often call pnpm themselves, and find it only if it runs them.
        runner = f"npx --yes pnpm@{_choose_pnpm_version(directory, package)}"
        installer = installer.format(pnpm=runner)

    if "build" in _get_table(package, "scripts"):
        return [installer, f"{runner} run build"]
    return [installer]


def _guess_generated_site(directory: Path, package: dict[str, Any], build: list[str]) -> Guess | None:
    scripts = _get_table(package, "scripts")
    packages = {*_get_table(package, "dependencies"), *_get_table(package, "devDependencies")}
    if not packages.isdisjoint(_SERVER_PACKAGES):
        return None

    # A build script may only call other scripts, such as `build:html`.
    build_script = " ".join(str(script) for name, script in scripts.items() if name.startswith("build"))
    if "build" not in scripts and "@11ty/eleventy" in packages:
        build_script = "npx @11ty/eleventy"
        build = [*build, build_script]

    for command, (output, is_spa) in _SITE_GENERATORS.items():
        generator = command.split()[0]
        # A start script that runs another program, as in `node server.js`, is the site's own server.
        start = str(scripts.get("start", generator))
        has_server = generator not in start and re.match(r"(\w+=\S+ +)*(node|nodemon|tsx|bun) ", start)
        if command not in build_script or has_server or (is_spa and generator not in start):
            continue

        if generator == "eleventy":
            config = read_source(*list_files(directory, (".eleventy.js", "eleventy.config.*")))
            if match := re.search(r"""(?:\boutput["']?\s*:|setOutputDirectory\()\s*["']([\w./-]+)""", config):
                output = match[1]

        guess = Guess(f"a site that {generator} builds", {"static": output}, build=build)
        if is_spa:
            guess.options["spa"] = True
        return guess
    return None


def _choose_pnpm_version(directory: Path, package: dict[str, Any]) -> str:
    if match := re.match(r"pnpm@(\d[\w.-]*)", str(package.get("packageManager"))):
        return match[1]

    match = re.search(r"lockfileVersion:\W*(\d+)", read_text(directory / "pnpm-lock.yaml"))
    return _PNPM_BY_LOCKFILE.get(match[1] if match else "", "latest")


def _read_package(directory: Path) -> dict[str, Any]:
    try:
        package = json.loads(read_text(directory / "package.json"))
    except json.JSONDecodeError as error:
        raise ValueError(f"package.json is not valid JSON: {error}") from None
    return package if isinstance(package, dict) else {}


def _get_table(package: dict[str, Any], key: str) -> dict[str, Any]:
    table = package.get(key)
    return table if isinstance(table, dict) else {}
