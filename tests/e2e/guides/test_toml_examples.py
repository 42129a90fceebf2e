"""Every TOML block of the manual and the README is accepted by the command that reads such a file.

A comment in a block's first line names its file, and the default is `lb.toml`. A `server.toml` goes through
the loader of `serve`. Every other block goes through `up --dry-run`, so a server checks it too.

The example of a configuration key is a fragment, so it first gets the rest of a small project.
"""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from loadbalancer.cli.commands import key_help
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.options.replica import TEMPLATE_EXAMPLE
from tests.support.fake_engine import FakeEngine
from tests.support.folders import write_files
from tests.support.harness import CommandResult, LoadBalancer, loadbalancer
from tests.support.manual import KEY_ENTRIES
from tests.support.middleware_rig import ANN_ENTRY
from tests.support.readme import ROOT, find_examples

PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
EXAMPLES = {
    f"{page.relative_to(ROOT)}:{number}": text
    for page in PAGES
    for number, text in enumerate(
        re.findall(r"```toml\n(.*?)```", KEY_ENTRIES.sub("", page.read_text()), re.DOTALL), 1
    )
}

READER_FILES = {
    "Dockerfile": "FROM scratch\n",
    "Dockerfile.production": "FROM scratch\n",
    "api/Dockerfile": "FROM scratch\n",
    ".dockerignore": ".env*\n.htpasswd\n",
    "Procfile": "web: python3 app.py\nworker: python3 worker.py\n",
    ".htpasswd": ANN_ENTRY,
    "api/main.py": "",
    "my.py": "def pick(key, replicas):\n    return replicas[0]\n",
    "db/start.sh": "",
    "dist/index.html": "home",
    "public/index.html": "home",
    "errors/5xx.html": "sorry",
    "dns-hook": "#!/bin/sh\n",
}
"""What the pages expect in the reader's directory, apart from env files and certificates."""

READER_VARIABLES = {"SECRET_KEY": "secret", "DATABASE_URL": "postgres://database/shop"}

Servers = dict[str, LoadBalancer]


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    """Yield an empty server for each backend. Like one from `setup`, it has HTTPS."""
    options = ("--empty", "--tls-local")
    with (
        FakeEngine(tmp_path_factory.mktemp("engine")) as engine,
        engine.load_balancer(*options, replicas=None) as containers,
        LoadBalancer("--backend", "process", *options, replicas=None) as processes,
    ):
        yield {"docker": containers, "process": processes}


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = write_files(tmp_path / "shop", READER_FILES)
    (directory / "dns-hook").chmod(0o700)
    authority = trustme.CA()
    authority.cert_pem.write_to_path(directory / "internal-ca.pem")
    certificate = authority.issue_cert("shop.example.com")
    certificate.cert_chain_pems[0].write_to_path(directory / "shop.pem")
    certificate.private_key_pem.write_to_path(directory / "shop.key")
    monkeypatch.chdir(directory)
    return directory


def plan_project(servers: Servers, files: dict[str, str], *options: str) -> CommandResult:
    """Write the files, and run `up --dry-run` against the backend that the project's code needs."""
    write_files(Path.cwd(), files)
    for env_file in re.findall(r'env-file = "(.+?)"', "".join(files.values())):
        Path(env_file).write_text("NAME=value\n")
    services = tomllib.loads(files["lb.toml"]).get("service", {}).values()
    has_image = any("build" in service or "image" in service for service in services)
    server = servers["docker" if has_image else "process"]
    url = f"https://127.0.0.1:{server.port}"
    return loadbalancer("up", "--dry-run", "--url", url, "--insecure", *options, env=READER_VARIABLES)


@pytest.mark.parametrize("text", EXAMPLES.values(), ids=EXAMPLES)
def test_example_is_accepted(text: str, servers: Servers, directory: Path) -> None:
    assert check_example(text, servers, directory) == []


@pytest.mark.parametrize("key", key_help.list_keys(*key_help.TABLES), ids=lambda key: key.title)
def test_example_of_key_is_accepted(key: key_help.Key, servers: Servers, directory: Path) -> None:
    assert key.examples

    for example in key.examples:
        name = key.title.removeprefix(key.table.prefix)
        assert re.search(rf"^{name}[ .]", example, re.MULTILINE), "the example does not set its key"

        if key.table is key_help.GLOBAL:
            text = f'{example}\n[service.shop]\nhost = "shop.example.com"'
        elif key.backends == ("swarm",):
            # These tests have no Swarm that `up` could ask.
            text = f'# server.toml\nbackend = "swarm"\n{example}'
        elif key.name == "container_template":
            # The template of a process type needs one for the service.
            service = f"[service.shop]\n{TEMPLATE_EXAMPLE}" if key.table is key_help.PROCESS else ""
            text = f'# server.toml\nbackend = "docker"\n{service}\n{example}'
        else:
            text = complete_project(example, has_containers="docker" in key.backends)

        assert check_example(text, servers, directory) == []


def complete_project(example: str, *, has_containers: bool) -> str:
    """Add the code, the command and the other services that the example of a key takes for granted."""
    shop = tomllib.loads(example)["service"]["shop"]
    lines = ["[service.shop]"]

    if not shop.keys() & {"build", "folder", "image", "upstream"}:
        lines.append('build = "."' if has_containers else 'folder = "."')
    if not shop.keys() & {"command", "procfile", "upstream", "web"}:
        lines.append('command = "python3 app.py"')
    lines.append(example.removeprefix("[service.shop]\n"))

    for name in shop.get("depends-on", ()):
        lines += [f"[service.{name}]", 'folder = "."', 'process.main.command = "python3 main.py"']

    return "\n".join(lines)


def check_example(text: str, servers: Servers, directory: Path) -> list[str]:
    """Check that a block is accepted, and return the warnings."""
    # A reader must replace a token, because a published one rightly gets a warning.
    text = re.sub(
        r'(admin|metrics)-token = "(?:REPLACE.*|TOKEN)"', r'\1-token = "q7Vd2kLx9RmT4bWz8NcY\1"', text
    )

    comment = re.match(r"\s*# (\S+\.toml)", text)
    name = Path(comment[1]).name if comment else "lb.toml"
    if name == "server.toml":
        return check_server_file(text, directory)
    if name == "lb.staging.toml":
        production = find_examples("toml", "docs/guides/postgresql.md")[0]
        result = plan_project(servers, {"lb.toml": production, name: text}, "--destination", "staging")
    else:
        # The script for previews fills in the name.
        result = plan_project(servers, {"lb.toml": text.replace("PREVIEW", "shop-main")})
    assert result.returncode == 0, f"{text}\n{result.stderr}"
    return [line for line in result.stderr.splitlines() if "warning" in line]


def check_server_file(text: str, directory: Path) -> list[str]:
    if text.startswith("# /etc/loadbalancer/"):
        # The reader adds these keys to the file from `setup`.
        text = f'empty = true\nadmin-listen = "unix:/run/loadbalancer/admin.sock"\n{text}'
    file = directory / "server.toml"
    file.write_text(re.sub("/etc/loadbalancer|/usr/local/bin", str(directory), text))
    warnings: list[str] = []
    load_configuration({}, file, {}, warnings)
    return warnings


@pytest.mark.usefixtures("directory")
@pytest.mark.parametrize(
    "key", ["replicass = 2", "port = 80", 'depends-on = ["missing"]', 'persist = "data"']
)
def test_dry_run_refuses_a_wrong_example(key: str, servers: Servers) -> None:
    result = plan_project(servers, {"lb.toml": f'[service.shop]\nbuild = "."\n{key}'})
    assert result.returncode == 1
    assert key.split()[0] in result.stderr
