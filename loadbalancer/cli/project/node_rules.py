"""The rules of `init` for a directory with a `package.json`.

`NODE_ENV` goes into `lb.toml`, because a default on the server would change the meaning of existing files.
The build unsets it, so that every package manager installs the development dependencies.
"""

import json
import re
from pathlib import Path
from typing import Any

from loadbalancer.cli.project.guess import COMMAND_STEP, Guess, list_files, read_source
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.config.values.text_file import read_text

_LOCK_FILES = ("package-lock.json", "pnpm-lock.yaml", "yarn.lock", "bun.lock", "bun.lockb")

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

_NITRO_COMMAND = "env HOST=127.0.0.1 node .output/server/index.mjs"
_SRVX_COMMAND = "npx --yes srvx --prod --host 127.0.0.1 --static ../client dist/server/server.js"

_SERVER_FRAMEWORKS = {
    "nitro": _NITRO_COMMAND,
    "nuxt": _NITRO_COMMAND,
    "@tanstack/react-start": _SRVX_COMMAND,
    "@tanstack/solid-start": _SRVX_COMMAND,
    "@astrojs/node": "env HOST=127.0.0.1 node dist/server/entry.mjs",
    **dict.fromkeys(("@solidjs/start", "@react-router/dev", "@remix-run/dev", "vike"), ""),
}
"""With these packages, a build has a server's code, which must not be published as static files. How that
server starts depends on the project's settings, so the commands are only suggested.
"""

_SERVER_PACKAGES = ("express", "fastify", "hono", "koa")

_RUNS_PROGRAM = re.compile(r"(\w+=\S+ +)*(node|nodemon|tsx|bun) ")
_RUNS_DEVELOPMENT_SERVER = re.compile(r"(\w+=\S+ +)*(npx )?[\w-]+ (run )?dev( |$)")

_PORT_STEP = "make sure that the program listens on process.env.PORT, at the address 127.0.0.1"


def guess_node(directory: Path) -> Guess | None:
    if not (directory / "package.json").is_file():
        return None

    guess = _guess_program(directory)
    if guess.has_replicas:
        add_runtime(guess, directory, RawOptions(guess.options).command or "")
    return guess


def add_runtime(guess: Guess, directory: Path, commands: str) -> None:
    """Add what a Node program needs in order to run, given the commands that start it."""
    package = _read_package(directory)
    for name, script in _get_table(package, "scripts").items():
        if name.removeprefix("pre") in commands.split():
            commands += f"\n{script}"

    # Without the variable, Express and others send stack traces to visitors. The build must not see it, or an
    # installer that a script calls would leave out the development packages.
    env = {}
    if not re.search(
        r"(?m)^[^#\n]*\bNODE_ENV *=", f"{commands}\n{read_source(*list_files(directory, ['.env']))}"
    ):
        env["NODE_ENV"] = "production"
        guess.build.insert(0, "unset NODE_ENV")
    else:
        guess.notes.append(
            "The project sets NODE_ENV. Unless it is `production`, visitors may see stack traces."
        )

    # npx fetches a package manager only for the build. The only directory of a folder that is on the PATH of
    # its processes is .venv/bin.
    installer, _ = _choose_package_manager(directory, package)
    for program in sorted({"pnpm", "yarn", "bun"}.intersection(commands.split())):
        requirement = next((word for word in installer.split() if program in word), program)
        guess.build.append(f"npm install --global --prefix .venv {requirement}")
        guess.notes.append(f"The program starts through {program}, so the build installs that in the folder.")
        if requirement.startswith("@yarnpkg"):
            env["YARN_NODE_LINKER"] = "node-modules"

    for file in dict.fromkeys(re.findall(r"--env-file[= ](?:\./)?([\w./-]+)", commands)):
        if file == ".env":
            guess.build.append("touch .env")
            guess.notes.append(
                "Node's --env-file needs .env, which is not uploaded, so the build creates an empty one. The "
                "variables come from `env-file`."
            )
        else:
            guess.steps.append(f"add {file} to `env-file` in lb.toml, and remove Node's --env-file for it")

    if env:
        guess.options["env"] = env


def _guess_program(directory: Path) -> Guess:
    package = _read_package(directory)
    build = list_node_steps(directory)
    scripts = _get_table(package, "scripts")
    start = str(scripts.get("start") or "")

    if "@sveltejs/kit" in _list_dependencies(package):
        return _guess_sveltekit(directory, start, build)
    if site := _guess_generated_site(directory, package, build):
        return site

    if start == "next start":
        command = "npm start -- --hostname 127.0.0.1"
        return Guess("a Next.js project", {"command": command}, build=build)

    # `nest start` compiles the project again, in the folder from which the other replicas are running.
    if start.startswith("nest start"):
        command = "npm run start:prod" if "start:prod" in scripts else "node dist/main"
        return Guess("a NestJS project", {"command": command}, [_PORT_STEP], build)

    found = "without a start script"
    if _RUNS_DEVELOPMENT_SERVER.match(start):
        found = "whose start script seems to run a server for development"
    elif start or (directory / "server.js").is_file():
        return Guess("a package.json", {"command": "npm start"}, [_PORT_STEP], build)

    step = COMMAND_STEP
    if frameworks := _list_dependencies(package) & _SERVER_FRAMEWORKS.keys():
        name = next(name for name in _SERVER_FRAMEWORKS if name in frameworks)
        step += f"; `init` cannot tell how to start what {name} builds"
        if example := _SERVER_FRAMEWORKS[name]:
            step += f', but this is usual: `command = "{example}"`'
    return Guess(f"a package.json {found}", {}, [step], build)


def list_node_steps(directory: Path) -> list[str]:
    """Return the commands that install the packages and run the build script."""
    if not (directory / "package.json").is_file():
        return []

    package = _read_package(directory)
    installer, runner = _choose_package_manager(directory, package)
    if "build" in _get_table(package, "scripts"):
        return [installer, f"{runner} run build"]
    return [installer]


def _choose_package_manager(directory: Path, package: dict[str, Any]) -> tuple[str, str]:
    """Return the command that installs the packages, and the program that runs the scripts.

    pnpm and Bun are told to make no hard links into their caches, through which a build could change the
    files of other versions. With `clone-or-copy`, pnpm 10 still makes such links.
    """
    lock_file = next((name for name in _LOCK_FILES if (directory / name).is_file()), None)

    if lock_file == "pnpm-lock.yaml":
        # The scripts of such a project often call pnpm themselves, and find it only if it runs them.
        pnpm = f"npx --yes pnpm@{_choose_pnpm_version(directory, package)}"
        return f"{pnpm} install --frozen-lockfile --prod=false --package-import-method=copy", pnpm

    if lock_file in ("bun.lock", "bun.lockb"):
        return "npx --yes bun install --frozen-lockfile --backend=copyfile", "npx --yes bun"

    if lock_file == "yarn.lock" and "__metadata:" in read_source(directory / lock_file):
        # Yarn 2 and later are another package. By default they write no `node_modules`, which npm needs.
        pinned = re.match(r"yarn@(\d[\w.-]*)", str(package.get("packageManager")))
        yarn = f"npx --yes @yarnpkg/cli-dist@{pinned[1] if pinned else 'latest'}"
        return f"YARN_NODE_LINKER=node-modules {yarn} install --immutable", "npm"

    if lock_file == "yarn.lock":
        return "npx --yes yarn install --frozen-lockfile --production=false", "npm"

    # An audit asks the registry about every package, even if all of them come from the cache.
    return f"npm {'ci' if lock_file else 'install'} --include=dev --no-audit", "npm"


def _guess_sveltekit(directory: Path, start: str, build: list[str]) -> Guess:
    """Follow the adapter, which decides whether the build is a server, a directory of pages or neither."""
    config = read_source(*list_files(directory, ("svelte.config.*", "vite.config.*")))
    config = re.sub(r"(?m)^\s*//.*", "", config)
    adapters = re.findall(r"""["']@sveltejs/adapter-(\w+)["']""", config)

    if "static" in adapters and "node" not in adapters:
        guess = Guess(
            "a static SvelteKit site", {"static": _find_option(config, "pages") or "build"}, [], build
        )
        fallback = _find_option(config, "fallback")
        if fallback == "index.html":
            guess.options["spa"] = True
        elif fallback not in ("", "404.html"):
            guess.steps.append("set the adapter's `fallback` to index.html, and add spa = true to lb.toml")
        return guess

    # A start script may run a server of the project's own, or only one of Vite's servers for development.
    program = (
        "npm start" if start and "vite" not in start else f"node {_find_option(config, 'out') or 'build'}"
    )

    # Without the header, the server takes every site for HTTPS, and refuses the forms of one that is not.
    command = f"env HOST=127.0.0.1 PROTOCOL_HEADER=x-forwarded-proto {program}"
    guess = Guess("a SvelteKit project", {"command": command}, [], build)

    if "node" not in adapters:
        guess.steps.append(
            "the project's adapter builds no server for Node; add the package @sveltejs/adapter-node, and "
            "import the adapter from that in svelte.config.js"
        )
    return guess


def _find_option(config: str, name: str) -> str:
    """Return the path that a JavaScript object gives as the value of a key, or ""."""
    match = re.search(rf"""\b{name}["']?\s*:\s*["']([\w./-]+)["']""", config)
    return match[1] if match else ""


def _guess_generated_site(directory: Path, package: dict[str, Any], build: list[str]) -> Guess | None:
    scripts = _get_table(package, "scripts")
    packages = _list_dependencies(package)
    if not packages.isdisjoint(_SERVER_FRAMEWORKS):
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
        has_server = generator not in start and _RUNS_PROGRAM.match(start)
        if command not in build_script or has_server or (is_spa and generator not in start):
            continue

        if generator == "eleventy":
            config = read_source(*list_files(directory, (".eleventy.js", "eleventy.config.*")))
            if match := re.search(r"""(?:\boutput["']?\s*:|setOutputDirectory\()\s*["']([\w./-]+)""", config):
                output = match[1]

        if server := _find_possible_server(directory, package, generator):
            keys = f'`static = "{output}"`' + (" and `spa = true`" if is_spa else "")
            step = f"if {server} is your server, {COMMAND_STEP}; if it is not, set {keys}"
            return Guess(f"{generator} and {server}", {}, [step], build)

        guess = Guess(f"a site that {generator} builds", {"static": output}, build=build)
        if is_spa:
            guess.options["spa"] = True
        return guess
    return None


def _find_possible_server(directory: Path, package: dict[str, Any], generator: str) -> str:
    """Return what suggests that a generated site has a server of its own, or ""."""
    if files := list_files(directory, ("server.*[jt]s", "server/*.*[jt]s")):
        return files[0].relative_to(directory).as_posix()

    # Among the `devDependencies`, such a package only serves previews or tests.
    if servers := _get_table(package, "dependencies").keys() & _SERVER_PACKAGES:
        return min(servers)

    script = str(_get_table(package, "scripts").get("dev", ""))
    return "the script `dev`" if generator not in script and _RUNS_PROGRAM.match(script) else ""


def _choose_pnpm_version(directory: Path, package: dict[str, Any]) -> str:
    if match := re.match(r"pnpm@(\d[\w.-]*)", str(package.get("packageManager"))):
        return match[1]

    match = re.search(r"lockfileVersion:\W*(\d+)", read_text(directory / "pnpm-lock.yaml"))
    return _PNPM_BY_LOCKFILE.get(match[1] if match else "", "latest")


def _read_package(directory: Path) -> dict[str, Any]:
    try:
        package = json.loads(read_text(directory / "package.json"))
    except (json.JSONDecodeError, RecursionError) as error:
        raise ValueError(f"package.json is not valid JSON: {error}") from None
    return package if isinstance(package, dict) else {}


def _list_dependencies(package: dict[str, Any]) -> set[str]:
    return {*_get_table(package, "dependencies"), *_get_table(package, "devDependencies")}


def _get_table(package: dict[str, Any], key: str) -> dict[str, Any]:
    table = package.get(key)
    return table if isinstance(table, dict) else {}
